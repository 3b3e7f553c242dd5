"""Moves a range of keys between two groups of three replicas: in shardkv, Valkey and MongoDB.

    micromamba create -y -p ~/peers -c conda-forge valkey-server mongodb=7.0
    pip install pymongo
    PATH=$PATH:~/peers/bin python -m bench.vs_sharded

conda-forge's MongoDB 8.0.23 and 8.3.7 are debug builds. Those are much slower, so the benchmark rejects them.

For each case, every store is started on loopback and loaded once. In each round, the stores take turns to move
the range to their other group, while 8 callers offer it 100 puts and 100 gets a second. A put is synced by two
replicas, except in `valkey-everysec`. The last table has the medians of the rounds, with their ranges.

    seconds       from the request until the target serves the range
    longest ms    the longest call, until a second after the move
    calls/s       the calls that ended during the move; below 200, the callers have fallen behind
    CPU s         of all the store's servers during the move, including their work for the callers
    other cores   what the rest of the machine used meanwhile; above 0.3, do not trust the times

shardkv compacts a range up to 40 s after it has left. That may fall into any later move, unless you pass
`--pause 40`.
"""

import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from importlib.util import find_spec
from statistics import median

from bench.command import Command, positive, seconds, some_of
from bench.vs_sharded.callers import CALLERS
from bench.vs_sharded.cases import CASES, OWNERS, Case
from bench.vs_sharded.mongodb import Mongodb
from bench.vs_sharded.move import Move, measure_move, settle
from bench.vs_sharded.ours import Shardkv
from bench.vs_sharded.store import Store
from bench.vs_sharded.valkey import Valkey, ValkeyEverysec

STORES: dict[str, type[Store]] = {
    "shardkv": Shardkv,
    "valkey": Valkey,
    "valkey-everysec": ValkeyEverysec,
    "mongodb": Mongodb,
}
# The heading and the format of each field of `Move`.
COLUMNS = {
    "seconds": ".1f",
    "keys/s": ",.0f",
    "longest ms": ",.0f",
    "calls/s": ".0f",
    "CPU s": ".1f",
    "other cores": ".2f",
}


def run_case(case: Case, names: Sequence[str], rounds: int, pause_seconds: float) -> dict[str, list[Move]]:
    """Return the moves of each store, and print each when it ends."""
    moves: dict[str, list[Move]] = {name: [] for name in names}
    with ExitStack() as stack:
        stores = {name: STORES[name](case, stack) for name in names}
        for name, store in stores.items():
            version = store.start()
            print(f"Loading {name} {version} with {case}", flush=True)
            for prefix, group in OWNERS.items():
                for pairs in case.batches(prefix):
                    store.load(group, pairs)
            settle(store)
        turns = list(stores) * rounds
        for turn, name in enumerate(turns, 1):
            move = measure_move(stores[name])
            moves[name].append(move)
            figures = [f"{value:{COLUMNS[unit]}} {unit}" for unit, value in zip(COLUMNS, move, strict=True)]
            print(f"  {name}: {', '.join(figures)}", flush=True)
            if turn < len(turns):
                time.sleep(pause_seconds)
                settle(stores[name])
    return moves


def summarize(moves: Sequence[Move]) -> list[str]:
    """The median and the range of each figure."""
    return [
        f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"
        for form, values in zip(COLUMNS.values(), zip(*moves, strict=True), strict=True)
    ]


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--stores", type=some_of(STORES), default=tuple(STORES), help=",".join(STORES))
    command.add_argument("--cases", type=some_of(CASES), default=tuple(CASES), help=",".join(CASES))
    command.add_argument("--rounds", type=positive, default=3)
    command.add_argument("--keys", type=positive, help="another number of keys for all cases")
    command.add_argument("--pause", type=seconds, default=0.0, help="further seconds between two moves")
    options = command.parse()
    if options.keys and options.keys < CALLERS:
        command.error(f"--keys must be at least {CALLERS}, so that each caller has one")
    for name in options.stores:
        missing = [program for program in STORES[name].programs if not shutil.which(program)]
        missing += [module for module in STORES[name].modules if not find_spec(module)]
        if missing:
            command.error(f"{name} needs {', '.join(missing)}: see --help, or choose other --stores")

    headings = ["case", "store", *COLUMNS]
    rows = [headings, ["---"] * len(headings)]
    for case_name in options.cases:
        case = replace(CASES[case_name], keys=options.keys or CASES[case_name].keys)
        for name, moves in run_case(case, options.stores, options.rounds, options.pause).items():
            rows.append([case_name, name, *summarize(moves)])
    print()
    for row in rows:
        print(f"| {' | '.join(row)} |")


if __name__ == "__main__":
    main()
