"""`make bench-large`: simulates 30 groups with 1 TB, and 150 groups with 10 TB, in virtual time.

The controllers and the nodes' agents are the production code, and the groups are a model (`tests/sim/large/`).
After its founding, each cluster goes through these parts:

    load       Hashed keys are loaded under one prefix.
    hot        A range of keys becomes hot, and then another one does instead.
    clients    1,000 clients start within 2 s, and fetch the map.
    machines   One machine is added, one is lost and replaced, and one is retired.

Each phase prints its virtual time, the bytes of the shards that have moved and of the replicas that were
copied, and the longest steps on a controller's event loop. The exit status is 1 if a phase has not finished.
Each size takes some minutes. Without the shortcuts of `tests/sim/large/sizes.py`, the larger one takes hours.
"""

import subprocess
import sys

from bench.command import ROOT, Command, positive, some_of

GROUPS = ("30", "150")
PARTS = ("load", "hot", "clients", "machines")


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--groups", type=some_of(GROUPS), default=GROUPS, help="30, 150 or both")
    command.add_argument("--parts", type=some_of(PARTS), default=PARTS, help="comma-separated parts")
    command.add_argument("--seed", type=positive, default=1)
    command.add_argument("--no-shortcuts", action="store_true", help="simulate every second and every report")
    options = command.parse()
    arguments = ["--seed", str(options.seed), "--parts", *options.parts]
    if options.no_shortcuts:
        arguments.append("--no-shortcuts")
    # The simulator belongs to the tests, which no benchmark imports. Each size also gets a fresh heap this way.
    simulation = [sys.executable, "-m", "tests.sim.large"]
    statuses = [subprocess.call([*simulation, groups, *arguments], cwd=ROOT) for groups in options.groups]
    sys.exit(1 if any(statuses) else 0)


if __name__ == "__main__":
    main()
