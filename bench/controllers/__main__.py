"""Measures the controllers of a large cluster: the steps of their event loop, and a restart of all clients.

The steps are measured in CPU time. The clients need an otherwise idle machine. The exit code is 1 if one of
them fails, or if they cause an election.
"""

import gc
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import uvloop

from bench.command import Command
from bench.controllers import steps
from bench.controllers.clerks import measure_clerks
from bench.controllers.state import fill
from shardkv.raft.disk import RealDirectory
from shardkv.raft.machine import STATE_FILE
from shardkv.shardctrler.machine import ControllerMachine


async def measure_steps(path: Path, groups: int, shards: int, changes: int) -> None:
    """Leaves the state file in `path`."""
    gc.freeze()  # A server does this too.
    with closing(RealDirectory(path)) as directory:
        machine = ControllerMachine(directory)
        fill(machine, groups, shards, changes)
        size = f"{groups} groups, {shards:,} shards, {machine.config.num:,} changes"
        print(f"{size:<51} longest step       total")
        await steps.measure_queries(machine)
        await steps.measure_snapshots(machine)
    with closing(RealDirectory(path / "group")) as scratch:
        await steps.measure_commands(machine, scratch)


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--groups", type=int, default=150)
    command.add_argument("--shards", type=int, default=40_000)
    command.add_argument("--changes", type=int, default=200_000, help="the length of the map's history")
    command.add_argument("--clerks", type=int, default=1000, help="with 0, no process is started")
    options = command.parse()
    if not 2 <= options.groups <= options.shards or options.clerks < 0:
        command.error("use at least 2 groups, at least as many shards, and 0 or more clerks")
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch)
        uvloop.run(measure_steps(path, options.groups, options.shards, options.changes))
        if options.clerks and not uvloop.run(measure_clerks(path / STATE_FILE, options.clerks)):
            sys.exit(1)


if __name__ == "__main__":
    main()
