"""While one of three machines is dead or frozen, every command and call does its job, about as fast as usual.

The table's rows are in `commands.py`, `processes.py` and `calls.py`, and `judge.py` says what a cell demands.
Set MAJORITY_SEED to vary the simulations.
"""

import re
from contextlib import chdir
from functools import cache
from tempfile import TemporaryDirectory

import pytest

from shardkv.client import AsyncShardClerk, ShardClerk
from tests.check.sources import ROOT
from tests.majority import calls, commands, processes
from tests.majority.cells import LOOKUP_SECONDS, WORKS, Condition, Kind, Row
from tests.majority.judge import Judge
from tests.majority.real import LocalProcesses, RealNodes
from tests.majority.simulated import SimulatedByHand, SimulatedNodes
from tests.ops.cli.commands import COMMANDS

ROWS = [*commands.ROWS, *processes.ROWS, *calls.ROWS]
COLUMNS = [condition for condition in Condition if condition is not Condition.HEALTHY]
REAL = {Kind.TLS: RealNodes, Kind.LOCAL: LocalProcesses}
CLUSTERS = dict.fromkeys(Kind, SimulatedNodes) | {Kind.BY_HAND: SimulatedByHand} | REAL

# In virtual time, a row may take twice as long as in a healthy cluster, and this much more.
EXTRA_SECONDS = {
    Condition.DEAD: 3.0,  # A new leader of the controllers waits 2 s for the dead node's heartbeat.
    # A new client needs 1.5 s to find that a replica is silent, and meets one in each group at most.
    Condition.FROZEN: 5.0,
    Condition.NO_CONTROLLERS: 1.0,
    Condition.EXPIRED: 3.0,
    Condition.SLOW_DNS: LOOKUP_SECONDS + 1.0,  # A client looks up all nodes together, and only once.
    Condition.NARROW: 15.0,  # The data set needs 4 s on the link, and some rows send it more than once.
}
MAX_REFUSAL_SECONDS = 11.0  # Even a command without --timeout waits only 10 s for the controllers.
MAX_REAL_SECONDS = 60.0  # Real time only shows that nothing hangs.

# These conditions run only on the kinds of cluster that have the everyday commands and calls.
ONLY_ON = {
    Condition.EXPIRED: (Kind.NODES, Kind.FOR_CLERKS, Kind.TLS),
    Condition.SLOW_DNS: (Kind.NODES, Kind.FOR_CLERKS),
}
QUICK = {(Kind.NODES, Condition.FROZEN)}  # `make mutate` runs only this column.


def marks_of(kind: Kind, condition: Condition) -> list:
    if kind in REAL:
        return [pytest.mark.processes, pytest.mark.timeout(400)]
    return [] if (kind, condition) in QUICK else [pytest.mark.more_cases]


def run_column(kind: Kind, condition: Condition) -> Judge:
    with TemporaryDirectory() as directory, chdir(directory), CLUSTERS[kind](kind, condition) as cluster:
        judge = Judge(cluster, MAX_REAL_SECONDS if kind in REAL else MAX_REFUSAL_SECONDS)
        judge.run([row for row in ROWS if kind in row.kinds])
        return judge


@cache
def usual_seconds(kind: Kind) -> dict[Row, float]:
    healthy = run_column(kind, Condition.HEALTHY)
    assert not healthy.faults, "\n".join(healthy.faults)
    return healthy.seconds


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "condition"),
    [
        pytest.param(kind, condition, id=f"{kind.value}-{condition.value}", marks=marks_of(kind, condition))
        for kind in Kind
        for condition in COLUMNS
        if kind in ONLY_ON.get(condition, Kind)
    ],
)
def test_every_call_works_in_time(kind: Kind, condition: Condition) -> None:
    judge = run_column(kind, condition)
    faults = judge.faults
    for row, seconds in judge.seconds.items():
        limit = MAX_REAL_SECONDS if kind in REAL else 2 * usual_seconds(kind)[row] + EXTRA_SECONDS[condition]
        if seconds > limit:
            faults.append(f"{row.name}: it took {seconds:.1f} s, but may take only {limit:.1f} s")
    assert not faults, "\n".join(faults)


def test_every_command_and_every_call_has_a_row() -> None:
    methods = {name for clerk in (ShardClerk, AsyncShardClerk) for name in dir(clerk) if name[0] != "_"}
    operations = {*map(" ".join, COMMANDS), *(f"clerk.{name}" for name in methods)}
    assert {row.name for row in ROWS if row.kinds} == operations


def test_the_manual_lists_exactly_the_exceptions_to_the_rule() -> None:
    page = (ROOT / "docs/guarantees.md").read_text()
    section = page.split("## Commands that need every machine")[1].split("\n#")[0]
    first_cells = re.findall(r"^\| (.+?) \|", section, re.MULTILINE)
    lines = [line for cell in first_cells for line in re.findall(r"`shardkv (.+?)`", cell)]
    exceptions = {row.name for row in ROWS if (row.cells.dead, row.cells.frozen) != (WORKS, WORKS)}
    assert set(map(commands.name_of, lines)) == exceptions
