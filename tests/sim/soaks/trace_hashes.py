"""Prints a hash for each given seed of a soak: `python -m tests.sim.soaks.trace_hashes disaster:7 all:0-2`.

A hash covers the time and the bytes of every message that arrives, the events of the trace, and the final
counts. So a refactoring that changes no behaviour changes no line of the output. If a hash differs, compare the
two outputs of `--trace`, whose lines begin with the hash so far.
"""

import argparse
import hashlib
from importlib import import_module
from unittest import mock

from tests.sim import loop
from tests.sim.cluster.trace import Trace
from tests.sim.environment.network import SimNetwork
from tests.sim.seeds import command_parser
from tests.sim.world import World

# Each of these modules has a function `run_seed`.
SOAKS = {
    "main": "tests.sim.soaks.soak",
    "backup": "tests.sim.soaks.backup_soak",
    "balance": "tests.sim.soaks.balance_soak",
    "disaster": "tests.sim.soaks.disaster_soak",
    "lane": "tests.sim.soaks.lane_soak",
    "lease": "tests.sim.soaks.lease_soak",
    "liveness": "tests.majority.liveness.soak",
    "mirror": "tests.sim.soaks.mirror_soak",
    "node": "tests.sim.soaks.node_soak",
    "queue": "tests.sim.soaks.queue_soak",
    "raft": "tests.sim.soaks.raft_soak",
    "shared": "tests.sim.soaks.shared_soak",
    "strike": "tests.sim.soaks.strike_soak",
    "undo": "tests.sim.soaks.undo_soak",
    "users": "tests.sim.soaks.users_soak",
    "verify": "tests.sim.soaks.verify_soak",
    "version": "tests.sim.soaks.version_soak",
}


def hash_of(kind: str, seed: int, is_printing: bool = False) -> str:
    """Run one seed, with one trace for all of its worlds and networks. Raises the seed's error if it fails."""
    run_seed = import_module(SOAKS[kind]).run_seed
    trace, note_arrival = Trace(), SimNetwork.note_arrival
    if is_printing:
        trace.printing = lambda line: print(trace.hash[:8], line)

    def trace_arrival(network: SimNetwork, what: str, source: str, target: str, payload: bytes) -> None:
        trace.arrived(what, source, target, payload)
        note_arrival(network, what, source, target, payload)

    with (
        loop.logging_disabled(),
        mock.patch("tests.sim.world.Trace", return_value=trace),
        mock.patch.object(World, "trace_messages"),  # It would add each message a second time.
        mock.patch.object(SimNetwork, "note_arrival", trace_arrival),
    ):
        counts = run_seed(seed) or {}
    assert trace.hash != Trace().hash, f"{kind}:{seed} has left no trace"
    outcome = f"{trace.hash} {sorted(counts.items())}"
    return hashlib.blake2b(outcome.encode(), digest_size=16).hexdigest()


def parse_runs(text: str) -> list[tuple[str, int]]:
    """The kinds and seeds that an argument such as `raft:3` or `all:0-2` names."""
    kind, _, numbers = text.partition(":")
    first, _, last = numbers.partition("-")
    kinds = [name for name in SOAKS if kind in (name, "all")]
    seeds = range(int(first), int(last or first) + 1)
    if not kinds or not seeds:
        raise argparse.ArgumentTypeError(f"{text!r} names no seed of a known soak")
    return [(name, seed) for name in kinds for seed in seeds]


def main() -> None:
    parser = command_parser()
    parser.add_argument(
        "runs", nargs="+", type=parse_runs, metavar="KIND:FIRST[-LAST]", help=f"kinds: all, {', '.join(SOAKS)}"
    )
    parser.add_argument("--trace", action="store_true", help="also print every message and event")
    options = parser.parse_args()
    for runs in options.runs:
        for kind, seed in runs:
            print(f"{kind}:{seed} {hash_of(kind, seed, options.trace)}", flush=True)


if __name__ == "__main__":
    main()
