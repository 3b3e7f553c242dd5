"""A Raft group in virtual time, with the production node, WAL and codec, and a simulated disk and network.

The state machine is a list of the applied commands. After every `Ready` of a replica, the safety properties of
Figure 3 are checked across the group.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from random import Random
from typing import Any

from shardkv.raft.errors import OutcomeUnknown, RaftError
from shardkv.raft.integrity.repair import open_or_repair
from shardkv.raft.interfaces import Directory
from shardkv.raft.machine import InMemoryMachine, StateFile, unstamp
from shardkv.raft.membership.incarnations import IncarnationTracker
from shardkv.raft.membership.recover import force_single_voter
from shardkv.raft.node import NodeOptions
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import Entry, EntryKind, Envelope, SnapshotMeta
from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.state import Leader
from shardkv.raft.replica import Replica, ReplicaOptions, membership_of
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.sim.checks.durability import DurabilityChecker
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.network import NetworkFaults, SimNetwork, SimTransport
from tests.sim.loop import Host


class ListMachine(InMemoryMachine):
    """Appends every command to a list, and replies with the list's length."""

    def __init__(self, directory: Directory, world: RaftWorld) -> None:
        super().__init__(directory)
        self.world = world
        self.values: list[str] = []
        self.membership = b""
        self.clock_ms = 0  # This machine keeps no time, and nothing in it expires.

    def apply(self, entries: Sequence[Entry]) -> list[bytes]:
        replies = []
        for entry in entries:
            assert entry.index == self._applied.index + 1, "an entry was skipped or applied twice"
            if entry.kind is EntryKind.COMMAND:
                self.values.append(unstamp(entry)[1].decode())
            if entry.kind is EntryKind.MEMBERSHIP:
                self.membership = entry.data
            self.world.applied(entry)
            self._applied = SnapshotMeta(entry.index, entry.term)
            replies.append(str(len(self.values)).encode())
        return replies

    def dump(self) -> bytes:
        return json.dumps([self.values, self.membership.decode()]).encode()

    def load(self, data: bytes) -> None:
        self.values, membership = json.loads(data)
        self.membership = membership.encode()


class RaftWorld:
    """`count` replicas with ids from 1. `seed` determines all faults and random numbers."""

    def __init__(
        self,
        count: int,
        seed: int = 0,
        core: Options | None = None,
        compact_bytes: int = 1 << 20,
        network_faults: NetworkFaults | None = None,
        process_death: float = 0.0,
    ) -> None:
        self.rng = Random(seed)
        self.network = SimNetwork(self.rng, network_faults)
        self.network.on_messages = self._sent
        self.sent_messages: list[Envelope] = []
        self.process_death = process_death  # The probability that a crash keeps the page cache.
        self.ids = list(range(1, count + 1))
        self.first = tuple(self.ids)  # These replicas bootstrap the group. Others join it later.
        self.disks = {node: SimDisk(self.rng) for node in self.ids}
        self.incarnations = {node: self.rng.getrandbits(64) for node in self.ids}
        self.promises = {node: DurabilityChecker(disk) for node, disk in self.disks.items()}
        self.hosts: dict[int, Host] = {}
        self.replicas: dict[int, Replica] = {}
        self.restarts: dict[asyncio.Task[None], None] = {}
        self.options = ReplicaOptions(
            node=NodeOptions(core=core or Options()), compact_bytes=compact_bytes, segment_bytes=4096
        )
        self._checked: dict[int, tuple[object, ...]] = {}  # What `check` last saw of each replica.
        self.leaders: dict[int, int] = {}  # This maps each term to its leader.
        # This maps an index to the entry's term and the term of the leader that committed it.
        self.commits: dict[int, tuple[int, int]] = {}
        # This maps an index to the term and data that were first applied there.
        self.committed: dict[int, tuple[int, bytes]] = {}

    def _sent(self, source: str, target: str, envelopes: Sequence[Envelope]) -> None:
        self.sent_messages.extend(envelopes)
        for envelope in envelopes:
            self.promises[envelope.sender].check(envelope)

    # ---- Starting and crashing replicas

    async def start(self, nodes: Iterable[int] | None = None) -> None:
        for node in self.ids if nodes is None else nodes:
            directory = self.disks[node].open()

            def make(directory: Directory = directory) -> ListMachine:
                machine = ListMachine(directory, self)
                machine.recover()
                return machine

            peers = {other: f"n{other}" for other in self.ids if other != node}
            host = self.hosts[node] = Host(f"n{node}")
            transport = SimTransport(self.network, "c", 1, host, peers, self.incarnations[node])
            first = Membership.of({n: f"n{n}" for n in self.first} if node in self.first else {})
            replica = await open_or_repair(
                node,
                first,
                directory,
                transport,
                StateFile(directory, make),
                Random(self.rng.random()),
                lambda: int(asyncio.get_running_loop().time() * 1000),
                self.options,
                IncarnationTracker(node, self.incarnations[node], first),
            )
            replica.on_ready.append(partial(self.check, replica))
            self.replicas[node] = replica

            def on_one_way(
                method: str, payload: bytes, node: int = node, transport: SimTransport = transport
            ) -> None:
                self.replicas[node].node.receive(transport.unpack(payload, method))

            transport.on_unreachable = replica.node.report_unreachable
            transport.on_arriving = replica.node.report_arriving
            self.network.listen(host, None, on_one_way, transport.broke, transport.arriving)

    async def add(self, node: int) -> None:
        """Start a replica that does not belong to the group yet."""
        self.ids.append(node)
        self.disks[node] = SimDisk(self.rng)
        self.incarnations[node] = self.rng.getrandbits(64)
        self.promises[node] = DurabilityChecker(self.disks[node])
        await self.start([node])

    async def wipe(self, *nodes: int) -> None:
        """The replicas lose their disks, and start again on empty ones as if they were new."""
        await self.crash([node for node in nodes if node in self.replicas])
        for node in nodes:
            self.disks[node].wipe()
            self.incarnations[node] = self.rng.getrandbits(64)
        await self.start(nodes)

    async def crash(self, nodes: Iterable[int]) -> None:
        for node in nodes:
            await self._end(node).stop()

    async def recover(self, survivor: int) -> None:
        """All replicas are down, and an operator makes one the only voter (`membership/recover.py`).

        The operator then starts it. From here on there may be two groups: the survivor's, and that of the
        others. So the checks across the group end.
        """
        await self.crash(list(self.replicas))
        self.check = self.applied = lambda _: None  # type: ignore[method-assign,assignment]
        directory = self.disks[survivor].open()
        machine = ListMachine(directory, self)
        machine.recover()
        known = membership_of(machine, Membership.of({n: f"n{n}" for n in self.first}))
        disk = self.incarnations[survivor]
        await force_single_voter(directory, self.rng, survivor, disk, "", machine.applied, known)
        await self.start([survivor])

    def _end(self, node: int) -> Replica:
        """Crash the replica, sometimes with a power failure. It has no more effect, and the caller must stop
        its tasks.
        """
        self.network.hang_up(f"n{node}")
        self.hosts[node].alive = False
        self.disks[node].crash(power=self.rng.random() >= self.process_death)
        return self.replicas.pop(node)

    def kill(self, node: int, restart_seconds: float) -> None:
        """Crash the replica immediately, whatever code is running, and start it again a little later."""
        if node in self.replicas:
            dead = self._end(node)

            async def again() -> None:
                await dead.stop()
                await asyncio.sleep(restart_seconds)
                if node not in self.replicas:
                    await self.start([node])

            task = asyncio.get_running_loop().create_task(again(), context=self.network.context)
            self.restarts[task] = None
            task.add_done_callback(self.restarts.pop)

    async def restart(self, *nodes: int) -> None:
        await self.crash(nodes)
        await self.start(nodes)

    def isolate(self, *nodes: int) -> None:
        for node in nodes:
            self.network.isolate(f"n{node}", [f"n{other}" for other in self.ids])

    def partition(self, *sides: Sequence[int]) -> None:
        self.network.partition(*[[f"n{node}" for node in side] for side in sides])

    # ---- Inspection

    def core(self, node: int) -> Raft:
        return self.replicas[node].core

    def values(self, node: int) -> list[str]:
        return self.machine(node).values

    def machine(self, node: int) -> ListMachine:
        machine = self.replicas[node].machine
        assert isinstance(machine, ListMachine)
        return machine

    def leaders_now(self, among: Iterable[int] | None = None) -> list[int]:
        nodes = self.replicas if among is None else among
        return [node for node in nodes if node in self.replicas and self.core(node).is_leader]

    async def until(self, condition: Callable[[], object], timeout: float = 30.0) -> None:
        await eventually(condition, timeout, poll_seconds=0.005)

    async def leader(self, among: Iterable[int] | None = None, timeout: float = 30.0) -> int:
        """Wait for a leader that has committed an entry of its own term."""
        # None means whichever replicas are running at the time, including ones started in the meantime.
        nodes = None if among is None else list(among)

        def has_committed(core: Raft) -> bool:
            return isinstance(core.role, Leader) and core.commit_index >= core.role.term_start

        def ready() -> list[int]:
            return [node for node in self.leaders_now(nodes) if has_committed(self.core(node))]

        await self.until(ready, timeout)
        return max(ready(), key=lambda node: self.core(node).term)

    async def propose(self, value: str, among: Iterable[int] | None = None, timeout: float = 60.0) -> int:
        """Commit `value` exactly once. Returns the leader that did it.

        If the outcome is unknown, the next leader's state shows it before the next attempt.
        """
        before = max(self.values(node).count(value) for node in self.replicas)
        async with asyncio.timeout(timeout):
            unknown = False
            while True:
                node = await self.leader(among)
                try:
                    if unknown:
                        await self.replicas[node].read_barrier()
                        if self.values(node).count(value) > before:
                            return node
                    await self.replicas[node].propose(value.encode())
                    return node
                except RaftError as error:
                    unknown = unknown or isinstance(error, OutcomeUnknown)
                    await asyncio.sleep(0.01)

    async def converge(self, nodes: Iterable[int] | None = None, timeout: float = 60.0) -> None:
        """Wait until the replicas have applied all entries."""
        live = list(self.replicas if nodes is None else nodes)

        def same() -> bool:
            indexes = {self.core(n).delivered_index for n in live}
            return len(indexes) == 1 and indexes == {self.core(n).log.last_index for n in live}

        await self.until(same, timeout)
        assert len({tuple(self.values(node)) for node in live}) == 1, "replicas differ"

    # ---- Figure 3

    def applied(self, entry: Entry) -> None:
        """State Machine Safety: no replica applies another entry at the same index."""
        first = self.committed.setdefault(entry.index, (entry.term, entry.data))
        assert first == (entry.term, entry.data), f"two entries were committed at index {entry.index}"

    def check(self, replica: Replica) -> None:
        assert not replica.node.monitor.rejections, "a message from a correct peer was rejected"
        core, log = replica.core, replica.core.log
        ends = (log.base_index, log.durable_index, log.last_index, log.last_term)
        state = (core, core.term, core.is_leader, core.commit_index, core.delivered_index, *ends)
        if self._checked.get(core.id) == state:
            return  # Most calls find nothing changed that the checks below depend on.
        self._checked[core.id] = state
        core.check()
        if core.is_leader:  # Election Safety
            leader = self.leaders.setdefault(core.term, core.id)
            assert leader == core.id, f"{leader} and {core.id} both led term {core.term}"
            for index, (term, committed_in) in self.commits.items():  # Leader Completeness
                if committed_in < core.term and index > core.log.base_index:
                    assert core.log.term_at(index) == term, f"the leader lacks committed entry {index}"
            for index in range(max(core.log.base_index, len(self.commits)) + 1, core.commit_index + 1):
                self.commits.setdefault(index, (core.log.term_at(index) or 0, core.term))
        for other in self.replicas.values():  # Check Log Matching at the ends of the logs.
            shared = min(core.log.last_index, other.core.log.last_index)
            while shared > max(core.log.base_index, other.core.log.base_index):
                if core.log.term_at(shared) == other.core.log.term_at(shared):
                    ours = core.log.slice(shared, shared + 1, 1)
                    assert ours == other.core.log.slice(shared, shared + 1, 1), (
                        "two logs have different entries with the same index and term"
                    )
                    break
                shared -= 1


Scenario = Callable[[RaftWorld], Awaitable[None]]


def in_world(count: int, **options: Any) -> Callable[[Scenario], Callable[..., None]]:
    """Turn an async scenario for a `RaftWorld` into a test."""

    def run_scenario(scenario: Scenario) -> None:
        from tests.sim.loop import run

        async def main() -> None:
            world = RaftWorld(count, **options)
            await world.start()
            try:
                await scenario(world)
            finally:
                await world.crash(list(world.replicas))
            for replica in world.replicas.values():
                assert replica.node.fault is None

        run(main())

    return run_with(run_scenario)
