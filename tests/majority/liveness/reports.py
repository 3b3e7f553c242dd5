"""Checks that `shardkv status` is true while faults last, and that its advice works."""

import asyncio
import re
from dataclasses import dataclass

from tests.majority.liveness.model import Caller
from tests.majority.liveness.operations import AREAS
from tests.majority.liveness.probes import failure_of, new_clerk
from tests.majority.liveness.situation import OPERATOR, Situation
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import NAMED, Console
from tests.sim.world import World

HEADLINE = re.compile(r"(\d+) of (\d+) shards serve(?: at their assigned group; (all|\d+) available)?")
ADVICE_SECONDS = 15.0  # A problem has ended this long after its command.
# The other commands have a placeholder, or give up data. `tests/ops/cli/operate/test_status_remedies.py` runs
# those. What follows this needs a join first. tests/ops/cli/shard_map/test_leaving_groups.py takes both steps.
AFTER_A_JOIN = "join again"
UNDO = re.compile(r"admin move \d+ \d+")
DECOMMISSION = re.compile(r"admin node decommission \w+")  # It is advised only for a node that is gone.


@dataclass
class Report:
    """The output of `shardkv status`."""

    text: str
    has_map: bool
    dead_nodes: list[str]

    @property
    def problems(self) -> list[str]:
        """The problems, except those that would name a group without explaining anything."""
        lines = [line for line in self.text.splitlines() if line.startswith("!")]
        return [line for line in lines if "wall clock" not in line and "undecided transaction" not in line]

    @property
    def available(self) -> int:
        serving, total, available = HEADLINE.search(self.text).groups()
        return int(total if available == "all" else available or serving)

    def names(self, *subjects: str) -> bool:
        """Whether a problem names one of these shards or groups."""
        return any(re.search(rf"\b{subject}\b", line) for line in self.problems for subject in subjects)

    def commands(self) -> list[str]:
        """The advised commands whose conditions hold."""
        commands = [
            command
            for line in self.problems
            for command in NAMED.findall(line.partition(AFTER_A_JOIN)[0])
            if UNDO.fullmatch(command) or (DECOMMISSION.fullmatch(command) and self._is_about_a_dead_node(line))
        ]
        return list(dict.fromkeys(commands))

    def _is_about_a_dead_node(self, line: str) -> bool:
        is_spare_needed = "add a machine" in line
        return not is_spare_needed and any(line.startswith(f"! node {address} ") for address in self.dead_nodes)


async def read_status(world: World) -> Report:
    result = await Console(world).type("status")
    assert result.exception is None or isinstance(result.exception, SystemExit), repr(result.exception)
    nodes = world.nodes if isinstance(world, NodeWorld) else []
    has_map = HEADLINE.search(result.output) is not None
    return Report(result.output, has_map, [node.address for node in nodes if node.host is None])


def _key_below(end: bytes) -> bytes:
    return end[:-1] + bytes([end[-1] - 1, 0xFF]) if end else b"\xff"


async def check_status(world: World) -> list[str]:
    """Compare `status` with the calls of a new clerk on the operator's machine. Returns the disagreements."""
    situation = Situation(world)
    report = await read_status(world)
    if not situation.model.has_controllers(Caller(OPERATOR)):
        return [] if "controller" in report.text else [f"status does not blame the controllers: {report.text}"]
    if not report.has_map:
        return [f"status fails although the controllers work: {report.text}"]

    clerk, shards = new_clerk(world, OPERATOR), list(situation.config.in_order)
    keys = [shard.start + b"\x00" for shard in shards]
    read_errors = await asyncio.gather(*(failure_of(clerk.get(key)) for key in keys))
    readable = [key for key, error in zip(keys, read_errors, strict=True) if not error]
    write_errors = await asyncio.gather(*(failure_of(clerk.put(key, "1")) for key in readable))
    # After a forced merge, only the first part of a shard may be served.
    last_keys = [_key_below(shard.end) for shard, key in zip(shards, keys, strict=True) if key in readable]
    available = sum(not error for error in await asyncio.gather(*map(failure_of, map(clerk.get, last_keys))))
    if _facts(Situation(world)) != _facts(situation):
        return await check_status(world)  # The planner has changed something meanwhile.

    found = []
    if report.available != available:
        found.append(f"status has {report.available} available shards, but {available} can be read")
    errors = dict(zip(keys, read_errors, strict=True)) | dict(zip(readable, write_errors, strict=True))
    for shard, key in zip(shards, keys, strict=True):
        route = situation.route_of(key) if situation.place_of(key) else [shard.gid, *situation.lost_groups]
        is_named = report.names(f"shard {shard.id}", *(f"group {gid}" for gid in route))
        if errors[key] and not is_named:
            found.append(f"status does not explain why shard {shard.id} fails: {errors[key]}")
        elif not situation.has_arrived(key) and not is_named and not report.names("the controllers?"):
            found.append(f"status does not report that shard {shard.id} cannot arrive at group {shard.gid}")
    return [*found, report.text] if found else []


def _facts(situation: Situation) -> tuple:
    arrived = [situation.has_arrived(area) for area in AREAS] if CONTROLLER in situation.working else []
    return situation.working, list(map(situation.place_of, AREAS)), arrived


async def follow_advice(world: World) -> tuple[int, list[str]]:
    """Run each command that `status` advises. Returns their number, and those that have not helped."""
    if not Situation(world).model.can_administer(Caller(OPERATOR)):
        return 0, []
    report = await read_status(world)
    commands = report.commands()
    found = []
    for command in commands:
        result = await Console(world).type(*command.split())
        if result.exit_code:
            found.append(f"status advises `{command}`, which fails: {result.output}")
    if commands and not found:
        await asyncio.sleep(ADVICE_SECONDS)
        after = await read_status(world)
        found += [f"status still advises `{each}`" for each in after.commands() if each in commands]
        if after.has_map and after.available < report.available:
            found.append(f"the advice has made shards unavailable: {commands}")
        if found:
            found.append(after.text)
    return len(commands), [report.text, *found] if found else []
