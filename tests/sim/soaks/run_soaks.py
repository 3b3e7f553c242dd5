"""Runs seeds of each soak, for a number of seeds or a time: `python -m tests.sim.soaks.run_soaks --seconds 60`.

It goes on after a failure. At the end it lists the failed soaks with their seeds, and then exits with 1.
"""

import argparse
import sys
import traceback
from collections.abc import Callable
from importlib import import_module
from math import inf
from typing import NamedTuple

from tests.sim.seeds import REPLAY_OPTIONS, RunSeed, command_parser, find_failed_seeds

DEFAULT_SEEDS = 200
ENDLESS_SEEDS = 10**9  # No time budget suffices for this many.


class Soak(NamedTuple):
    module: str  # It has a function `run_seed`, and is a command.
    replay: str = REPLAY_OPTIONS  # The command's arguments that repeat one seed.


SOAKS = {
    "raft_walk": Soak("tests.sim.raft_walk", "{seed} 1"),
    "main": Soak("tests.sim.soaks.soak", "--seed {seed} --trace"),
    "node": Soak("tests.sim.soaks.node_soak", "--seed {seed}"),
    "liveness": Soak("tests.majority.liveness.soak"),
    "version": Soak("tests.sim.soaks.version_soak"),
    "undo": Soak("tests.sim.soaks.undo_soak"),
    "mirror": Soak("tests.sim.soaks.mirror_soak"),
    "disaster": Soak("tests.sim.soaks.disaster_soak"),
    "lane": Soak("tests.sim.soaks.lane_soak"),
    "queue": Soak("tests.sim.soaks.queue_soak"),
    "lease": Soak("tests.sim.soaks.lease_soak"),
    "backup": Soak("tests.sim.soaks.backup_soak"),
    "balance": Soak("tests.sim.soaks.balance_soak"),
    "strike": Soak("tests.sim.soaks.strike_soak"),
    "shared": Soak("tests.sim.soaks.shared_soak"),
    "verify": Soak("tests.sim.soaks.verify_soak"),
    "users": Soak("tests.sim.soaks.users_soak"),
}


def parse_options() -> argparse.Namespace:
    parser = command_parser()
    parser.add_argument("--first", type=int, default=0, help="begin each soak with this seed")
    parser.add_argument(
        "--seeds", type=int, help=f"run at most this many of each (default without --seconds: {DEFAULT_SEEDS})"
    )
    parser.add_argument("--seconds", type=float, default=inf, help="begin no seed of a soak after this time")
    parser.add_argument("--only", nargs="+", choices=SOAKS, default=list(SOAKS), help="run only these soaks")
    parser.add_argument("--workers", type=int, default=2, help="use this many processes (default: %(default)s)")
    options = parser.parse_args()
    if options.seconds <= 0 or options.workers <= 0:
        parser.error("--seconds and --workers must be positive")
    if options.seeds is None:
        options.seeds = DEFAULT_SEEDS if options.seconds == inf else ENDLESS_SEEDS
    return options


def run_soaks(
    options: argparse.Namespace, wrap: Callable[[RunSeed], RunSeed] = lambda run_seed: run_seed
) -> dict[str, str]:
    """Run each soak in processes of its own. Returns what has failed, by the name of the soak."""
    seeds = range(options.first, options.first + options.seeds)
    failures = {}
    for name in options.only if seeds else ():
        soak = SOAKS[name]
        print(f"==== {name}, from seed {options.first}", flush=True)
        try:
            run_seed = import_module(soak.module).run_seed
        except Exception:
            traceback.print_exc(file=sys.stdout)
            failures[name] = "it cannot be imported"
            continue
        replay = f"python -m {soak.module} {soak.replay}"
        failed = find_failed_seeds(
            wrap(run_seed), seeds, replay, workers=options.workers, budget_seconds=options.seconds
        )
        if failed:
            failures[name] = " ".join(map(str, failed))
    return failures


def report_failures(failures: dict[str, str]) -> int:
    """Print the result of `run_soaks`, and return the exit status."""
    print("==== failed soaks and seeds" if failures else "==== no seed has failed")
    for name, failed in failures.items():
        print(f"{name}: {failed}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(report_failures(run_soaks(parse_options())))
