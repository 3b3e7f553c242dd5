"""Tests after etcd's suites: ReadIndex, leader leases, leadership transfer, flow control, and a single
voter.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest

from shardkv.raft.errors import Busy, NotLeader
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Envelope,
    InstallSnapshot,
    NodeId,
    ReadIndex,
    ReadIndexReply,
    RequestVoteReply,
    TimeoutNow,
)
from shardkv.raft.protocol.progress import Mode, Progress
from shardkv.raft.protocol.ready import Options
from tests.raft.protocol.bare import Core
from tests.sim.environment.network import NetworkFaults
from tests.sim.raft.group import RaftWorld, in_world

# ---- The bare core, driven step by step


def test_a_new_leader_serves_no_read_before_its_first_own_commit() -> None:
    raft = Core()
    raft.win()
    raft.read(7, 0.0)
    ready = raft.ready(0.0)
    assert not ready.reads
    raft.acknowledge(2, 1)
    raft.work()
    raft.acknowledge(2, 1, read_seq=1)
    assert raft.ready(0.0).reads == ((7, 1),)


def test_an_entry_of_an_older_term_is_committed_with_the_first_of_the_current_term() -> None:
    """Figure 8 of the Raft paper: a majority has the entry, but another leader may still overwrite it."""
    raft = Core()
    raft.win()
    raft.propose(b"older")
    raft.work()
    raft.deliver(3, AppendEntries(0, 0, (), 0, 0), raft.term + 1)
    raft.work()
    raft.win()
    raft.acknowledge(2, 2)
    raft.work()
    assert raft.commit_index == 0
    raft.acknowledge(2, 3)
    raft.work()
    assert raft.commit_index == 3


def test_one_round_serves_all_reads_queued_before_it() -> None:
    raft = Core()
    raft.win()
    raft.acknowledge(2, 1)
    raft.work()
    for ticket in range(100):
        raft.read(ticket, 0.0)
    assert len(raft.work()) == 2, "each follower gets one message"
    raft.read(100, 0.0)
    assert raft.work() == [], "the next round waits for this one"
    raft.acknowledge(3, 1, read_seq=1)
    ready = raft.ready(0.0)
    assert [ticket for ticket, _ in ready.reads] == list(range(100))
    assert len(ready.messages) == 2, "the next round then begins"


def test_a_read_at_a_deposed_leader_fails() -> None:
    raft = Core()
    raft.win()
    raft.acknowledge(2, 1)
    raft.work()
    raft.read(1, 0.0)
    raft.work()
    raft.deliver(3, AppendEntries(0, 0, (), 0, 0), raft.term + 1)
    assert raft.ready(0.0).failed_reads == (1,)


def test_a_lost_read_index_request_is_retried() -> None:
    raft = Core(id=2)
    raft.deliver(1, AppendEntries(0, 0, (), 0, 0), 1)
    raft.work()
    raft.read(5, 0.0)
    (first,) = (e.message for e in raft.work() if isinstance(e.message, ReadIndex))
    for _ in range(raft.options.heartbeat_ticks):
        raft.tick(0.0)
    (again,) = (e.message for e in raft.work() if isinstance(e.message, ReadIndex))
    assert again == first
    raft.deliver(3, ReadIndexReply(first.seq, 9), 1)
    assert not raft.ready(0.0).reads, "only the leader's answer counts"
    raft.deliver(1, ReadIndexReply(first.seq, 9), 1)
    assert raft.ready(0.0).reads == ((5, 9),)
    with pytest.raises(NotLeader):
        Core().read(1, 0.0)


def leased(now: float) -> Raft:
    """A leader whose last round was sent and confirmed at `now`."""
    raft = Core(lease_seconds=0.5)
    raft.win()
    raft.acknowledge(2, 1)
    raft.now = now
    raft.work()
    raft.read(0, now)
    raft.work()
    raft.acknowledge(2, 1, read_seq=raft.role.reads.seq)  # type: ignore[union-attr]
    raft.work()
    return raft


def test_a_lease_is_counted_from_the_sending_and_a_pause_ends_it() -> None:
    raft = leased(10.0)
    raft.read(1, 10.4)
    assert raft.ready(10.4).reads == ((1, 1),), "no round is needed"
    raft.read(2, 10.6)  # As after a pause, time has passed but no tick has.
    assert raft.ready(10.6).reads == ()


def test_a_transfer_forfeits_the_lease_permanently() -> None:
    raft = leased(10.0)
    raft.transfer_leadership(2)
    raft.read(1, 10.1)
    assert raft.ready(10.1).reads == ()
    for _ in range(raft.options.election_ticks):
        raft.tick(10.2)
    raft.read(2, 10.2)
    assert all(ticket != 2 for ticket, _ in raft.ready(10.2).reads)


def test_a_restarted_replica_grants_no_vote_while_a_lease_may_be_valid() -> None:
    raft = Core(id=2, lease_seconds=0.5)
    assert raft.sticks_to_leader
    raft.pass_time(raft.options.election_ticks)
    assert not raft.sticks_to_leader


def test_a_probed_follower_gets_one_message_until_it_replies() -> None:
    raft = Core()
    raft.win()
    for _ in range(5):
        raft.propose(b"x")
        raft.work()
    to_three = raft.role.progress[3]  # type: ignore[union-attr]
    assert to_three.mode is Mode.PROBE and to_three.probe_seq is not None
    raft.acknowledge(3, 1)
    assert to_three.mode is Mode.REPLICATE
    sent = [e for e in raft.work() if e.to == 3 and isinstance(e.message, AppendEntries)]
    assert sum(len(e.message.entries) for e in sent) == 5


def test_a_stale_reply_does_not_end_a_probe() -> None:
    """Otherwise, with reordered messages, each rejection makes the leader send another window, without end."""
    raft = Core(max_append_bytes=1, window_messages=8)
    raft.win()
    raft.acknowledge(2, 1)
    raft.acknowledge(3, 1)
    for _ in range(8):
        raft.propose(b"x")
    raft.work()
    peer = raft.role.progress[3]  # type: ignore[union-attr]
    sent = 0
    # Each iteration delivers a rejection, and a duplicate acknowledgement of the first entry.
    for _ in range(50):
        raft.deliver(3, AppendReply(False, 0, 0, 5, 0, 2))
        raft.acknowledge(3, 1)
        sent += sum(e.to == 3 and isinstance(e.message, AppendEntries) for e in raft.work())
    assert peer.mode is Mode.PROBE
    assert sent <= 2, f"{sent} messages for answers that told nothing new"
    raft.acknowledge(3, 2)
    assert peer.mode is Mode.REPLICATE


@pytest.mark.costly
@in_world(3, seed=1220, compact_bytes=200, network_faults=NetworkFaults(repeat=0.5))
async def test_duplicate_replies_do_not_multiply_snapshot_chunks(world: RaftWorld) -> None:
    """Otherwise each duplicate reply triggers a chunk, and each chunk a reply."""
    for replica in world.replicas.values():
        streams = replica.node.snapshots
        streams.options = replace(streams.options, chunk_bytes=50)
    await world.crash([3])
    for n in range(200):
        await world.propose(f"{n:020}", among=[1, 2])
    # An early, small snapshot may still be offered to the follower. Wait until that stream has failed.
    await world.until(
        lambda: not any(len(replica.node.snapshots.senders) for replica in world.replicas.values())
    )
    size = max(len(world.machine(node).dump()) for node in world.replicas)
    chunks = 0

    def count(source: str, target: str, envelopes: Sequence[Envelope]) -> None:
        nonlocal chunks
        chunks += sum(isinstance(envelope.message, InstallSnapshot) for envelope in envelopes)

    world.network.on_messages = count
    await world.start([3])
    await world.converge()
    assert chunks > size // 50, "the follower caught up by a snapshot"
    assert chunks < 3 * (size // 50 + 10), f"{chunks} chunks for {size // 50}"


def test_the_window_bounds_what_is_in_flight_and_losing_it_all_is_noticed() -> None:
    """All messages in flight are lost, and then their entries are compacted."""
    raft = Core(window_messages=4)
    raft.win()
    raft.acknowledge(2, 1)
    raft.acknowledge(3, 1)
    for _ in range(10):
        raft.propose(b"x")
        raft.work()
        raft.acknowledge(2, raft.log.last_index)
        raft.work()
    peer = raft.role.progress[3]  # type: ignore[union-attr]
    assert len(peer.in_flight) == 4
    raft.compact(raft.delivered_index)
    wanted: list[NodeId] = []
    for _ in range(3):
        raft.tick(0.0)
        ready = raft.ready(0.0)
        wanted += ready.snapshots_needed
    assert wanted == [3] and peer.mode is Mode.SNAPSHOT
    raft.propose(b"y")
    assert not [
        e for e in raft.work() if e.to == 3 and isinstance(e.message, AppendEntries) and e.message.entries
    ], "appends pause"
    raft.report_snapshot(3, raft.log.base_index)
    assert [
        e for e in raft.work() if e.to == 3 and isinstance(e.message, AppendEntries) and e.message.entries
    ], "appends resume afterwards"


def test_uncommitted_bytes_are_bounded_but_the_first_command_is_always_accepted() -> None:
    raft = Core(max_uncommitted_bytes=100)
    raft.win()
    raft.propose(b"x" * 1000)
    with pytest.raises(Busy):
        raft.propose(b"y")
    raft.work()
    raft.acknowledge(2, raft.log.last_index)
    raft.propose(b"y")
    raft.check()


def test_small_commands_do_not_starve_a_large_one() -> None:
    """Under steady load, there is always some small write that is not committed yet."""
    raft = Core(max_uncommitted_bytes=100)
    raft.win()
    raft.propose(b"small")
    raft.propose(b"x" * 1000)
    with pytest.raises(Busy):
        raft.propose(b"small")


def test_a_single_voter_commits_as_soon_as_the_entry_is_durable() -> None:
    raft = Core(voters=(1,))
    raft.win()
    raft.propose(b"x")
    ready = raft.ready(0.0)
    assert not ready.committed and ready.write is not None, (
        "a single voter also waits until the entry is durable"
    )
    raft.on_write_durable(ready.write)
    assert [entry.data for entry in raft.ready(0.0).committed] == [
        b"x"
    ] or raft.commit_index == raft.log.last_index


def test_few_entries_are_applied_at_once_however_small_they_are() -> None:
    """With a limit on bytes only, one loop iteration could apply 5,000 small entries and take 200 ms."""
    raft = Core(voters=(1,), max_apply_entries=10)
    raft.win()
    for _ in range(35):
        raft.propose(b"x")
    ready = raft.ready(0.0)
    assert ready.write is not None
    raft.on_write_durable(ready.write)
    turns = []
    while raft.has_more_to_apply():
        turns.append(len(raft.ready(0.0).committed))
    assert turns == [10, 10, 10, 5] and raft.delivered_index == raft.log.last_index


def test_the_own_vote_of_a_candidate_counts_only_once_it_is_durable() -> None:
    raft = Core()
    while raft.term == 0:
        raft.tick(0.0)
        ready = raft.ready(0.0)
        for envelope in ready.messages:
            if getattr(envelope.message, "pre", False) and envelope.to == 2:
                raft.deliver(2, RequestVoteReply(True, True), envelope.term)
    ready = raft.ready(0.0)
    raft.deliver(2, RequestVoteReply(False, True))
    assert not raft.is_leader, "it has one vote of three, because its own is not durable yet"
    assert ready.write is not None
    raft.on_write_durable(ready.write)
    assert raft.is_leader


def test_a_transfer_waits_until_the_other_replica_has_the_whole_log() -> None:
    """Otherwise the other replica would lose its election, and the group would have no leader for a while."""
    raft = Core()
    raft.win()
    raft.acknowledge(2, 1)
    raft.propose(b"x")
    raft.transfer_leadership(2)
    assert not any(isinstance(envelope.message, TimeoutNow) for envelope in raft.work())
    raft.acknowledge(2, 2)
    assert any(isinstance(envelope.message, TimeoutNow) for envelope in raft.work())


@in_world(3, core=Options(max_waiting_reads=5))
async def test_reads_that_wait_for_the_local_log_are_bounded(world: RaftWorld) -> None:
    """A follower gets its read index, but its disk is stalled, so it never applies that far."""
    leader = await world.propose("first")
    node = next(node for node in world.ids if node != leader)
    world.disks[node].faults.hang = True
    await world.propose("second")
    reads = []
    for _ in range(20):
        reads.append(asyncio.ensure_future(world.replicas[node].read_barrier()))
        await asyncio.sleep(0.02)
    refused = [read for read in reads if read.done() and isinstance(read.exception(), Busy)]
    assert len(refused) == 15
    world.disks[node].faults.hang = False
    await asyncio.gather(*(read for read in reads if read not in refused))


def test_a_probe_is_resent_only_when_a_later_heartbeat_shows_that_it_was_lost():
    """On a slow link, replies to earlier heartbeats arrive while it is in flight, and each resend would delay
    it further.
    """
    peer = Progress(next_index=5)
    peer.on_sent(9, 100, seq=3)
    for rejected, seq in ((9, 3), (8, 4)):
        peer.retry_probe_if_lost(rejected, seq)
        assert not peer.may_send(1, 1)
    peer.retry_probe_if_lost(9, 4)
    assert peer.may_send(1, 1)


@in_world(3)
async def test_a_lease_expires_while_the_machine_is_suspended(world: RaftWorld) -> None:
    """The event loop's clock stands still then."""
    clock, slept = asyncio.get_running_loop().time, 0.0
    node = world.options.node
    node = replace(node, core=replace(node.core, lease_seconds=0.5), clock=lambda: clock() + slept)
    world.options = replace(world.options, node=node)
    await world.restart(*world.ids)
    leader = await world.leader()
    await world.converge()
    await asyncio.sleep(1)
    world.isolate(leader)
    async with asyncio.timeout(0.01):
        await world.replicas[leader].read_barrier()
    slept = 0.5
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await world.replicas[leader].read_barrier()
