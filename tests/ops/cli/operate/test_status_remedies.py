"""The advice for each problem in `status` works.

Each problem is provoked in a simulated cluster. An operator follows the advice with the real commands, and the
problem disappears.
"""

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from click.testing import Result

from shardkv.access.accounts import AccountsFollower
from shardkv.access.authorizer import AccessControl
from shardkv.client import OutcomeUnknown
from shardkv.raft.integrity.corruption import SUSPECT_DISK_EVENTS
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.acceptor import DescriptorBudget
from shardkv.wire.security.auth import Member
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import TlsFiles
from shardkv.wire.status import START_SECONDS, ReplicaStatus
from shardkv.wire.util.address import host_of
from shardkv_addons.backup.restoring import cluster_writer
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.local.startup import check_needs_no_rebuild
from shardkv_ops.observe.collecting.backup_times import BackupTimes, announce_periods
from shardkv_ops.observe.collecting.double_owners import add_double_owners
from shardkv_ops.observe.diagnosing import diagnosis
from shardkv_ops.observe.symptoms import replica_problems
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind
from shardkv_ops.process.secret_file import fresh_secret
from shardkv_ops.process.serving.listeners import Listeners
from tests.addons.backup.restoring import interrupted_restore
from tests.cluster.sharded_data import fill, shards_of
from tests.doubles import inline
from tests.helpers.cases import cases
from tests.ops.observe.stale_owner import leave_a_stale_owner
from tests.sim.environment.name_server import OUTAGE, NameServer
from tests.sim.environment.network import SimDialer
from tests.sim.loop import world_time
from tests.sim.nodes.node_world import with_nodes
from tests.sim.processes import Process
from tests.sim.workloads.console import NAMED, Console
from tests.sim.world import World, in_world
from tests.wire.certificates import certify

SECONDS = 60.0  # Virtual time allowed for a problem to appear or disappear.


class Operator(Console):
    """An operator who reads `status` and runs the commands that it suggests."""

    def __init__(self, world: World, directory: Path) -> None:
        super().__init__(world)
        self.directory = directory

    async def problems(self) -> list[Problem]:
        overview = await self.world.overview()
        await add_double_owners(overview, SimDialer(self.world.network, "console:1"))
        return diagnosis.problems(overview)

    async def wait_for_problem(self, kind: ProblemKind) -> Problem:
        """Wait until `status` reports a problem of this kind."""
        async with asyncio.timeout(SECONDS):
            while True:
                found = [each for each in await self.problems() if each.kind is kind]
                if found:
                    assert "\n! " in (await self.type("status")).output
                    return found[0]
                await asyncio.sleep(0.2)

    async def wait_until_solved(self, kind: ProblemKind) -> None:
        try:
            async with asyncio.timeout(SECONDS):
                while any(each.kind is kind for each in await self.problems()):
                    await asyncio.sleep(0.2)
        except TimeoutError:
            raise AssertionError(await self.problems()) from None

    async def follow(self, line: str, *more: str, nth: int = -1, **blanks: str) -> Result:
        """Run a command from the advice, with its placeholders filled in. It must succeed."""
        words = shlex.split(NAMED.findall(line)[nth])
        for blank, value in blanks.items():
            assert any(blank in word for word in words), words
            words = [word.replace(blank, value) for word in words]
        done = await self.type(*words, *more)
        assert done.exit_code == 0, (words, done.output)
        return done

    def of(self, gid: int, replica: int) -> Process:
        return next(process for process in self.world.of(gid) if process.replica == replica)

    def partition(self, some: Iterable[Process], others: Iterable[Process]) -> None:
        pairs = {(one.address, other.address) for one in some for other in others if one is not other}
        self.world.network.blocked_links = pairs | {(there, here) for here, there in pairs}

    def add_status_fields(self, process: Process, **facts: Callable[[], Any]) -> None:
        """Add the status fields that come from the operating system, which is not simulated."""
        assert process.server is not None
        process.server.host.status = lambda: ReplicaStatus.parse({key: get() for key, get in facts.items()})


Scenario = Callable[[Operator], Awaitable[None]]
ADVICE: dict[ProblemKind, tuple[Scenario, dict[str, Any]]] = {}


def scenario_for(kind: ProblemKind, **world: Any) -> Callable[[Scenario], Scenario]:
    def note(scenario: Scenario) -> Scenario:
        ADVICE[kind] = scenario, world
        return scenario

    return note


COSTLY = [ProblemKind[name] for name in ("OTHER_MAP", "NODE", "STUCK", "UNDECIDED", "CERTIFICATE", "LOST_MAP")]
CHEAP = [kind for kind in ProblemKind if kind not in COSTLY]


@pytest.mark.costly
@pytest.mark.smoke
@pytest.mark.parametrize("kind", cases(CHEAP + COSTLY, fast=len(CHEAP)))
def test_a_problem_disappears_when_an_operator_follows_its_advice(kind: ProblemKind, tmp_path: Path) -> None:
    assert kind in ADVICE, "a new kind of problem needs a scenario here"
    scenario, settings = ADVICE[kind]

    @(with_nodes if "slots" in settings else in_world)(**settings)
    async def run(world: World) -> None:
        for process in world.processes.values():
            process.skew_ms = 0
        operator = Operator(world, tmp_path)
        await scenario(operator)
        await operator.wait_until_solved(kind)

    run()


@pytest.mark.costly
@in_world(groups=(1,))
async def test_controllers_without_a_majority_name_the_replica_to_recover(world: World) -> None:
    """The shard map is unavailable then, so there is nothing else to show."""
    operator = Operator(world, Path())
    survivor, *others = world.of(0)
    for process in others:
        world.kill(process)
    await asyncio.sleep(START_SECONDS + 5.0)
    done = await operator.type("status", "--timeout", "1")
    assert done.exit_code == UNREACHABLE
    assert f"`shardkv recover DATA --writes-may-be-lost --address {survivor.address}`" in done.output
    await world.recover(survivor)
    await operator.follow(await operator.wait_for_problem(ProblemKind.MAP_IN_DOUBT), "--yes")
    await operator.wait_until_solved(ProblemKind.MAP_IN_DOUBT)


@pytest.mark.costly
@in_world(groups=(1,))
async def test_status_waits_for_a_process_that_is_slow(world: World) -> None:
    """A process that takes longer than a second must not be reported as dead."""
    leader = await world.leader(1)
    slow = next(process for process in world.of(1) if process is not leader)
    slow.host.pause()
    asyncio.get_running_loop().call_later(2.0, slow.host.resume)
    done = await Operator(world, Path()).type("status")
    assert done.exit_code == 0 and slow.address in done.output and "no answer" not in done.output, done.output


def outside(work: Coroutine[Any, Any, None]) -> None:
    """Run work that needs real time and threads, which the simulated loop lacks."""
    thread = Thread(target=asyncio.run, args=[work])
    thread.start()
    thread.join()


# ---- Processes and disks


@scenario_for(ProblemKind.SILENT)
async def a_replica_has_lost_its_disk(operator: Operator) -> None:
    replica = operator.of(1, 2)
    operator.world.kill(replica)
    # The killed replica may have been the leader, and only a leader reports its id.
    await operator.world.leader(1)
    line = await operator.wait_for_problem(ProblemKind.SILENT)
    replica.disk.wipe()
    await operator.world.start(replica)
    await operator.follow(line)


@scenario_for(ProblemKind.NODE, slots=(1, 1, 1))
async def a_node_is_unreachable(operator: Operator) -> None:
    world, node = operator.world, operator.world.nodes[0]
    world.crash_node(node)
    line = await operator.wait_for_problem(ProblemKind.NODE)
    assert line.startswith(f"node {node.address} has been unreachable")
    for view in (["status"], ["top", "--count", "1"], ["admin", "node", "list"]):
        shown = (await operator.type(*view)).output
        assert "planner waits: " in shown and "n2:7400" in shown and "member replace" not in shown, shown
    world.add_node()
    await world.until(lambda: len(world.table.nodes) == 4)
    await operator.follow(line)


@scenario_for(ProblemKind.PLACEMENT)
async def two_voters_share_a_host(operator: Operator) -> None:
    world = operator.world
    beside, apart = world.add_member(1), world.add_member(1)
    world.processes["g1-1:2"] = world.processes.pop(beside.address)
    beside.address, beside.peers = "g1-1:2", {beside.replica: "g1-1:2"}
    for process in (beside, apart):
        await world.start(process)
    done = await operator.type("admin", "member", "replace", "1", "2", f"{beside.replica}={beside.address}")
    assert done.exit_code == 0 and "host g1-1 has 2 of the 3 voters of group 1" in done.stderr, done.output
    line = await operator.wait_for_problem(ProblemKind.PLACEMENT)
    blanks = {"OLD": str(beside.replica), "NEW=HOST:PORT": f"{apart.replica}={apart.address}"}
    assert "majority" not in (await operator.follow(line, **blanks)).output


@scenario_for(ProblemKind.SILENT_GROUP)
async def all_replicas_of_a_group_are_down(operator: Operator) -> None:
    for process in operator.world.of(2):
        operator.world.kill(process)
    line = await operator.wait_for_problem(ProblemKind.SILENT_GROUP)
    for process in operator.world.of(2):
        assert process.address in line
        await operator.world.start(process)


@scenario_for(ProblemKind.LOOKUP)
async def the_name_server_fails_for_a_group(operator: Operator) -> None:
    name_server = NameServer()
    name_server.results = {host_of(process.address): OUTAGE for process in operator.world.of(2)}
    operator.world.network.name_servers["console:1"] = name_server
    assert "Check the name and this machine's name servers" in (await operator.type("status")).output
    name_server.results.clear()
    assert "name server" not in (await operator.type("status")).output


@scenario_for(ProblemKind.NO_LEADER)
async def replicas_cannot_reach_each_other(operator: Operator) -> None:
    operator.partition(operator.world.of(2), operator.world.of(2))
    assert "wait some seconds" in await operator.wait_for_problem(ProblemKind.NO_LEADER)
    operator.world.network.blocked_links = set()


@scenario_for(ProblemKind.NO_MAJORITY)
async def two_of_three_disks_are_lost(operator: Operator) -> None:
    """`test_disasters.py` runs `recover`, which needs a real directory."""
    for replica in (1, 3):
        operator.world.kill(operator.of(2, replica))
    await asyncio.sleep(START_SECONDS + 5.0)
    line = await operator.wait_for_problem(ProblemKind.NO_MAJORITY)
    survivor = operator.of(2, 2)
    assert f"`shardkv recover DATA --writes-may-be-lost --address {survivor.address}`" in line
    await operator.world.recover(survivor)


@scenario_for(ProblemKind.ONE_REPLICA)
async def a_recovered_replica_is_alone(operator: Operator) -> None:
    await operator.world.recover(operator.of(2, 2))
    line = await operator.wait_for_problem(ProblemKind.ONE_REPLICA)
    new = operator.of(2, 1)
    new.joining = True
    await operator.world.start(new)
    await operator.follow(line, **{"HOST:PORT": new.address})
    line = await operator.wait_for_problem(ProblemKind.ONE_REPLICA)
    assert "only two replicas" in line
    last = operator.of(2, 3)
    last.joining = True
    await operator.world.start(last)
    await operator.follow(line, **{"HOST:PORT": last.address})


async def recover_without_a_move(operator: Operator, gid: int, silent: Iterable[Process] = ()) -> None:
    """Recover a group from a replica that has missed the move of a shard from group 1 to group 2."""
    world, survivor = operator.world, operator.of(gid, 2)
    await world.converge(SECONDS)
    world.kill(survivor, power=False)
    await world.move(next(shard.id for shard in (await world.config()).in_order if shard.gid == 1), 2)
    await world.settle()
    for process in silent:
        world.kill(process)
    await world.recover(survivor)


@scenario_for(ProblemKind.RECOVERING, controllers=1)
async def a_recovered_source_waits_for_its_target(operator: Operator) -> None:
    await recover_without_a_move(operator, 1, silent=operator.world.of(2))
    await asyncio.sleep(5.0)
    assert "Start group 2" in await operator.wait_for_problem(ProblemKind.RECOVERING)
    for process in operator.world.of(2):
        await operator.world.start(process)


@scenario_for(ProblemKind.LOST_SHARD, controllers=1)
async def a_recovered_target_has_lost_a_shard(operator: Operator) -> None:
    await recover_without_a_move(operator, 2)
    line = await operator.wait_for_problem(ProblemKind.LOST_SHARD)
    with pytest.raises(Failed, match="rebuild-map --data-is-lost"):  # `up --detach` does not wait for it.
        check_needs_no_rebuild(await operator.world.overview(), await operator.world.overview())
    done = await operator.follow(line, "--yes")
    assert done.output.count("is LOST, and begins empty at group 2") == 1
    assert "shardkv backup put-back URL" in done.output


@scenario_for(ProblemKind.TWO_OWNERS, groups=(1, 2, 3), controllers=1, shards=3, compact_bytes=1 << 26)
async def a_departed_group_still_serves_a_shard(operator: Operator) -> None:
    await leave_a_stale_owner(operator.world)
    done = await operator.follow(await operator.wait_for_problem(ProblemKind.TWO_OWNERS), "--yes")
    assert "Group 1 DELETES its copy" in done.output


@scenario_for(ProblemKind.GIVEN_UP)
async def a_replica_comes_back_after_the_others_went_on_alone(operator: Operator) -> None:
    await operator.world.recover(operator.of(2, 2))
    back = operator.of(2, 1)
    await operator.world.start(back)
    line = await operator.wait_for_problem(ProblemKind.GIVEN_UP)
    operator.world.kill(back)
    back.disk.wipe()
    back.joining = True
    await operator.world.start(back)
    await operator.follow(line, **{"HOST:PORT": back.address})


@scenario_for(ProblemKind.OTHER_DISK)
async def a_replica_started_on_an_empty_disk(operator: Operator) -> None:
    replica = operator.of(1, 3)
    operator.world.kill(replica)
    replica.disk.wipe()
    await operator.world.start(replica)
    await operator.follow(
        await operator.wait_for_problem(ProblemKind.OTHER_DISK), **{"HOST:PORT": replica.address}
    )


@scenario_for(ProblemKind.DISK_LOST)
async def a_new_disk_in_a_group_without_a_leader(operator: Operator) -> None:
    for process in operator.world.of(1):
        operator.world.kill(process)
    operator.of(1, 1).disk.wipe()
    for replica in (1, 2):
        await operator.world.start(operator.of(1, replica))
    assert "start the group's other replicas" in await operator.wait_for_problem(ProblemKind.DISK_LOST)
    await operator.world.start(operator.of(1, 3))


@scenario_for(ProblemKind.DISK_HANGS)
async def a_disk_does_not_answer(operator: Operator) -> None:
    disk = (await operator.world.leader(1)).disk
    disk.faults.hang = True
    writing = asyncio.ensure_future(fill(operator.world))
    assert "Replace the disk if this lasts" in await operator.wait_for_problem(ProblemKind.DISK_HANGS)
    disk.faults.hang = False
    await writing


@scenario_for(ProblemKind.SLOW_DISK, groups=(1,), controllers=1)
async def all_disks_are_slow(operator: Operator) -> None:
    clerk, replicas = operator.world.clerk(), operator.world.of(1)
    for replica in replicas:
        replica.disk.faults.sync_seconds = (1.0, 1.0)
    for _ in range(6):
        await clerk.put("key", "value")
    assert "use faster ones" in await operator.wait_for_problem(ProblemKind.SLOW_DISK)
    for replica in replicas:
        replica.disk.faults.sync_seconds = (0.001, 0.001)
    await clerk.put("key", "value")


@scenario_for(ProblemKind.SLOW_LINK, groups=(1,), controllers=1)
async def a_link_is_slow(operator: Operator) -> None:
    world = operator.world
    leader = await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    await asyncio.sleep(2.0)
    world.network.slow[follower.address, leader.address] = 0.2
    assert "Check the network" in await operator.wait_for_problem(ProblemKind.SLOW_LINK)
    world.network.slow.clear()


async def corrupt(operator: Operator, replica: Process) -> None:
    """Flip a bit of the stored state."""
    await operator.world.crash(replica)
    state = bytearray(replica.disk.files[STATE_FILE])
    state[-5] ^= 1
    replica.disk.put(STATE_FILE, bytes(state))
    await operator.world.start(replica)


@scenario_for(ProblemKind.DAMAGED, compact_bytes=100)
async def a_state_is_corrupt(operator: Operator) -> None:
    """The replica repairs itself as soon as there is a leader to send it a snapshot."""
    await fill(operator.world, 200)
    replica = next(each for each in operator.world.of(1) if not each.raft.is_leader)
    operator.partition([replica], operator.world.of(1))
    await corrupt(operator, replica)
    assert "waiting for a leader" in await operator.wait_for_problem(ProblemKind.DAMAGED)
    operator.world.network.blocked_links = set()


@scenario_for(ProblemKind.SUSPECT_DISK, compact_bytes=100)
async def corruption_recurs(operator: Operator) -> None:
    await fill(operator.world, 200)
    replica = next(each for each in operator.world.of(1) if not each.raft.is_leader)
    for _ in range(SUSPECT_DISK_EVENTS):
        await corrupt(operator, replica)
        await operator.wait_until_solved(ProblemKind.DAMAGED)
        await fill(operator.world, 200)
    assert "replace the disk" in await operator.wait_for_problem(ProblemKind.SUSPECT_DISK)
    await operator.world.replace_disk(replica, SECONDS, same_number=True)


@scenario_for(ProblemKind.BEHIND)
async def a_replica_is_behind(operator: Operator) -> None:
    replica = next(each for each in operator.world.of(1) if not each.raft.is_leader)
    with mock.patch.object(replica_problems, "MAX_LAG_ENTRIES", 5):
        operator.partition([replica], operator.world.of(1))
        for number in range(10):
            await operator.world.clerk().put(b"!", b"%d" % number)
        assert "It catches up by itself" in await operator.wait_for_problem(ProblemKind.BEHIND)
        operator.world.network.blocked_links = set()
        await operator.wait_until_solved(ProblemKind.BEHIND)


@scenario_for(ProblemKind.SPACE)
async def one_disk_is_nearly_full(operator: Operator) -> None:
    operator.world.set_space(operator.of(1, 1), Space.LOW)
    assert "Free some space there" in await operator.wait_for_problem(ProblemKind.SPACE)
    operator.world.set_space(operator.of(1, 1), Space.ENOUGH)
    await operator.wait_until_solved(ProblemKind.SPACE)
    engine = operator.of(1, 1).raft.machine.engine
    with mock.patch.object(engine, "needed_free_bytes", return_value=29_000_001):
        problem = await operator.wait_for_problem(ProblemKind.SPACE)
    assert "has paused its compactions until its disk has 30 MB free. Free some space there" in problem


@scenario_for(ProblemKind.READ_ONLY)
async def the_disks_of_a_majority_are_nearly_full(operator: Operator) -> None:
    for replica in (1, 2):
        operator.world.set_space(operator.of(1, replica), Space.LOW)
    assert "Free some space there" in await operator.wait_for_problem(ProblemKind.READ_ONLY)
    operator.world.set_space(operator.of(1, 1), Space.ENOUGH)


@scenario_for(ProblemKind.NO_WRITES)
async def the_disks_of_a_majority_are_full(operator: Operator) -> None:
    for process in operator.world.of(1):
        if not process.raft.is_leader:
            operator.world.set_space(process, Space.FULL)
    assert "Free some space there" in await operator.wait_for_problem(ProblemKind.NO_WRITES)
    for process in operator.world.of(1):
        operator.world.set_space(process, Space.ENOUGH)


# ---- The shard map


@scenario_for(ProblemKind.LOST_MAP)
async def all_controllers_have_lost_their_disks(operator: Operator) -> None:
    await operator.world.lose_group(0)
    line = await operator.wait_for_problem(ProblemKind.LOST_MAP)
    await asyncio.sleep(10.0)  # The groups must report first, as the command explains.
    assert "nothing is written yet" in (await operator.follow(line)).output
    await operator.follow(line, "--yes")


@scenario_for(ProblemKind.MAP_IN_DOUBT)
async def a_controller_went_on_alone(operator: Operator) -> None:
    await operator.world.recover(operator.of(0, 1))
    await operator.follow(await operator.wait_for_problem(ProblemKind.MAP_IN_DOUBT), "--yes")


@scenario_for(ProblemKind.OTHER_MAP, groups=(1, 2, 3))
async def a_group_was_down_while_the_map_was_made_again(operator: Operator) -> None:
    world = operator.world
    for shard in await shards_of(world, 3):
        await world.move(shard, 1)
    await world.settle()
    for process in world.of(3):
        world.kill(process)
    await world.lose_group(0)
    line = await operator.wait_for_problem(ProblemKind.LOST_MAP)
    await asyncio.sleep(10.0)
    await operator.follow(line, "--yes")
    # The running groups follow the new map a moment later.
    await operator.wait_until_solved(ProblemKind.OTHER_MAP)
    for process in world.of(3):
        await world.start(process)
    line = await operator.wait_for_problem(ProblemKind.OTHER_MAP)
    await world.lose_group(3)
    await operator.follow(line, ADDRESSES=",".join(process.address for process in world.of(3)))


@scenario_for(ProblemKind.LOST_GROUP)
async def a_group_has_lost_all_of_its_disks(operator: Operator) -> None:
    await operator.world.lose_group(2)
    line = await operator.wait_for_problem(ProblemKind.LOST_GROUP)
    assert "is LOST, and begins empty at group 1" in (await operator.follow(line)).output
    await operator.follow(line, "--yes")
    await operator.world.settle()


@scenario_for(ProblemKind.NO_GROUP)
async def the_last_group_has_left(operator: Operator) -> None:
    await operator.world.leave(1, 2, force=True)
    line = await operator.wait_for_problem(ProblemKind.NO_GROUP)
    await operator.follow(line, "1", ",".join(process.address for process in operator.world.of(1)))


@scenario_for(ProblemKind.CANNOT_MOVE)
async def a_shard_moves_to_a_group_that_is_down(operator: Operator) -> None:
    for process in operator.world.of(2):
        operator.world.kill(process)
    await operator.world.move((await shards_of(operator.world, 1))[0], 2)
    await operator.follow(await operator.wait_for_problem(ProblemKind.CANNOT_MOVE))


@scenario_for(ProblemKind.STUCK)
async def two_groups_cannot_reach_each_other(operator: Operator) -> None:
    operator.partition(operator.world.of(1), operator.world.of(2))
    await operator.world.move((await shards_of(operator.world, 1))[0], 2)
    await operator.follow(await operator.wait_for_problem(ProblemKind.STUCK))


@scenario_for(ProblemKind.RESTORING, controllers=1)
async def a_restore_was_interrupted(operator: Operator) -> None:
    with mock.patch.dict(vars(cluster_writer.OPTIONS), chunk_pairs=10):
        await interrupted_restore(operator.world, 0.3)
    line = await operator.wait_for_problem(ProblemKind.RESTORING)
    await asyncio.sleep(10.0)  # Wait until the run has certainly ended.
    await operator.follow(line)


@scenario_for(ProblemKind.UNDECIDED)
async def a_transaction_waits_for_a_group(operator: Operator) -> None:
    world, clerk = operator.world, operator.world.clerk()
    config = await world.config()
    there = next(key for key in (b"\x50", b"\x90", b"\xf0") if config.lookup(key).gid == 2)
    await clerk.multi_get([b"\x01", there])
    silent = [process.address for process in world.of(2)]
    world.network.partition(silent, [*world.processes.keys() - silent, *world.clerk_hosts])
    with pytest.raises(OutcomeUnknown):
        await clerk.atomic().put(b"\x01", b"1").put(there, b"1").commit(timeout=2.0)
    assert "group 2 does not answer" in await operator.wait_for_problem(ProblemKind.UNDECIDED)
    world.network.heal()


# ---- The operating system


@scenario_for(ProblemKind.LOGIN)
async def a_replica_has_another_secret(operator: Operator) -> None:
    for process in operator.world.of(0):
        operator.add_status_fields(process, secrets=lambda: ["cluster"])
    operator.add_status_fields(operator.of(1, 1), secrets=lambda: ["other"])
    assert "--secret-file" in await operator.wait_for_problem(ProblemKind.LOGIN)
    operator.add_status_fields(operator.of(1, 1), secrets=lambda: ["cluster"])


@scenario_for(ProblemKind.CLOCK)
async def a_clock_is_wrong(operator: Operator) -> None:
    operator.of(1, 1).skew_ms = 60_000
    assert "set it right" in await operator.wait_for_problem(ProblemKind.CLOCK)
    operator.of(1, 1).skew_ms = 0


@scenario_for(ProblemKind.CONNECTIONS)
async def a_process_may_open_few_files(operator: Operator) -> None:
    limit = 1024

    def connections() -> dict[str, Any]:
        places = DescriptorBudget.divide(limit)
        return {"strangers": 0, "known": 500, "places": [places.unauthenticated, places.clients, places.peers]}

    operator.add_status_fields(operator.of(1, 1), connections=connections)
    assert "raise its limit of open files" in await operator.wait_for_problem(ProblemKind.CONNECTIONS)
    limit = 4096


@scenario_for(ProblemKind.CERTIFICATE)
async def a_certificate_and_its_key_do_not_match(operator: Operator) -> None:
    node, other = certify(operator.directory, "node"), certify(operator.directory, "other")
    files, good = TlsFiles(node), node.cert.read_bytes()
    operator.add_status_fields(operator.of(1, 1), certificates=lambda: files.status().as_json())
    node.cert.write_bytes(other.cert.read_bytes())
    outside(files.reload_if_changed())
    assert "renew its TLS files" in await operator.wait_for_problem(ProblemKind.CERTIFICATE)
    node.cert.write_bytes(good)
    outside(files.reload_if_changed())


def lacks(operator: Operator, tls: object) -> list[str]:
    """The protections that a process lacks if it listens to other machines."""
    machine = operator.world.of(0)[0].controller.machine
    access = AccessControl(lambda: machine.accounts, Member("c", 1, 1), Secrets(), tls is not None, Limits())
    options = SimpleNamespace(listen="", address="10.0.0.1:7400", web="", tls=tls)
    return Listeners.missing_protections(SimpleNamespace(_options=options), access)  # type: ignore[arg-type]


@scenario_for(ProblemKind.NO_TLS)
async def other_machines_reach_a_process_without_tls(operator: Operator) -> None:
    operator.add_status_fields(operator.of(1, 1), lacks=lambda: lacks(operator, None))
    line = await operator.wait_for_problem(ProblemKind.NO_TLS)
    await operator.follow(line, str(operator.directory / "certs"), "--name", "node")
    operator.add_status_fields(
        operator.of(1, 1), lacks=lambda: lacks(operator, operator.directory / "certs/node.pem")
    )


@scenario_for(ProblemKind.NO_ACCESS_CONTROL)
async def other_machines_reach_a_process_without_a_login(operator: Operator) -> None:
    operator.add_status_fields(operator.of(1, 1), lacks=lambda: lacks(operator, None))
    line = await operator.wait_for_problem(ProblemKind.NO_ACCESS_CONTROL)
    await operator.follow(line, nth=0, NAME="ada")
    await operator.follow(line, nth=1)


@scenario_for(ProblemKind.ARCHIVE_STOPPED, groups=(1,), replicas=1, controllers=1)
@scenario_for(ProblemKind.BACKUP_OVERDUE, groups=(1,), replicas=1, controllers=1)
async def an_archiver_was_turned_off(operator: Operator) -> None:
    world, times = operator.world, BackupTimes(operator.directory, monotonic=world_time)
    server = world.of(0)[0].server
    server.host.record_backup, server.host.status = times.record, lambda: ReplicaStatus(backups=times.status())
    with mock.patch.object(asyncio, "to_thread", inline):
        await announce_periods(world._dialer, world.controllers, {"archive": 1, "backup": 1})
        await asyncio.sleep(30)
        await operator.wait_for_problem(ProblemKind.BACKUP_OVERDUE)
        await operator.follow(await operator.wait_for_problem(ProblemKind.ARCHIVE_STOPPED))


@scenario_for(ProblemKind.GUESSABLE_SECRET)
async def a_process_accepts_a_guessable_secret(operator: Operator) -> None:
    """Simulated processes have no secret files. `tests/access/test_weak_secret.py` renews real ones."""
    secrets = Secrets(["a" * 32])

    async def renew() -> bytes:
        secrets.replace([fresh_secret()])
        return ok_reply(b"")

    for controller in operator.world.of(0):
        controller.server.host.renew_secret = renew
    operator.add_status_fields(
        operator.of(1, 1), lacks=lambda: ["strong secret"] if secrets.any_guessable else []
    )
    await operator.follow(await operator.wait_for_problem(ProblemKind.GUESSABLE_SECRET))


@scenario_for(ProblemKind.WITHDRAWN_SECRET)
async def a_process_accepts_a_withdrawn_secret(operator: Operator) -> None:
    """`tests/access/test_withdrawn_credentials.py` has real secrets, which the controllers renew unasked."""
    lacks = ["renewed secret"]

    async def renew() -> bytes:
        lacks.clear()
        return ok_reply(b"")

    for controller in operator.world.of(0):
        controller.server.host.renew_secret = renew
    operator.add_status_fields(operator.of(1, 1), lacks=lambda: list(lacks))
    await operator.follow(await operator.wait_for_problem(ProblemKind.WITHDRAWN_SECRET))


@scenario_for(ProblemKind.OLD_USERS, users=True)
async def a_replica_misses_a_change_of_the_users(operator: Operator) -> None:
    replica = operator.of(1, 1)
    # Otherwise its group would relay its calls.
    operator.partition(operator.world.of(1), operator.world.of(0))
    assert (await operator.type("admin", "user", "add", "ada", "--role", "admin")).exit_code == 0
    line = await operator.wait_for_problem(ProblemKind.OLD_USERS)
    assert replica.address in line and ", ".join(operator.world.controllers) in line
    operator.world.network.heal()


@scenario_for(ProblemKind.NO_USERS)
async def a_replica_cannot_ask_for_the_users(operator: Operator) -> None:
    async def keep(data: bytes) -> None: ...

    replica, world = operator.of(1, 1), operator.world
    operator.partition([replica], world.of(0))
    client = ControllerClient(world.controllers, SimDialer(world.network, replica.address), world.rng)
    follower = AccountsFollower(None, keep, secured=True)
    following = asyncio.ensure_future(follower.follow(client))
    operator.add_status_fields(replica, knows_users=lambda: follower.accounts is not None)
    assert "Start them" in await operator.wait_for_problem(ProblemKind.NO_USERS)
    world.network.blocked_links = set()
    await operator.wait_until_solved(ProblemKind.NO_USERS)
    following.cancel()
