"""Single replies of `kv.history` and `kv.watch` that come from the change log: their bounds and their gaps."""

import asyncio

import pytest

from shardkv.server import watching
from shardkv.server.history import change_log_status, read_history
from shardkv.shardctrler.shard_map import Group
from shardkv.state import commands
from shardkv.state.change_log_reader import PAGE_BYTES
from shardkv.state.ownership import Event, QueuedEvent, ShardDescriptor, State
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.history import HistoryPage, HistoryRequest
from shardkv.wire.kv.watches import WATCHER_BYTES, Poll, WatchCursor, WatchSegment, pack_poll, unpack_updates
from tests.server.one_replica import OneReplica
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.state.history_reads import REPLICA, history, restarted_after
from tests.state.logged_writes import BEGINNING, PUT_ONE, RETAINED, entries, new_machine, writes
from tests.state.one_machine import TWO

DEPARTED = Group(3, ("c:1",), 1)  # The callers of `history` read only the groups 1 and 2.
OUTSIDE = b"b", b"c"


async def ask(replica, config_num=0):
    request = HistoryRequest(RETAINED, 0, config_num, [(1, 1)]).pack()
    return parse_reply(await read_history(replica, replica.machine, request, REPLICA.wall_ms))


# ---- The history


@pytest.mark.parametrize(("config_num", "code"), [(1, Code.OK), (2, Code.RETRY)])
@in_virtual_time
async def test_a_group_lists_no_changes_before_it_knows_the_callers_retention_rule(config_num, code):
    assert (await ask(OneReplica(), config_num))[0] is code


@in_virtual_time
async def test_a_replica_without_versions_asks_for_a_retry():
    code, text = await ask(OneReplica(level=0))
    assert code is Code.RETRY and b"no versions yet" in text


@in_virtual_time
async def test_a_lagging_replica_lists_the_changes_that_were_acknowledged_before_the_call():
    replica, log = OneReplica(), entries((1000, step) for step in [*BEGINNING, PUT_ONE])
    replica.machine = new_machine()
    replica.machine.apply(log[:-1])

    async def catch_up():
        replica.machine.apply(log[-1:])

    replica.read_barrier = catch_up
    assert [change.key for change in HistoryPage.unpack((await ask(replica))[1]).changes] == [b"a/1"]


@pytest.mark.parametrize(
    ("position", "times_ms", "through"),
    [
        ({}, [3000, 4000, 5000], 5),
        ({"since_ms": 4000}, [4000, 5000], 5),
        ({"after": 3, "through": 4}, [4000], 4),
    ],
)
def test_a_later_page_ends_where_the_log_ended_at_the_first_one(position, times_ms, through):
    page = history(restarted_after(*BEGINNING, PUT_ONE, PUT_ONE, PUT_ONE), **position)
    assert ([change.wall_ms for change in page.changes], page.through) == (times_ms, through)


def test_only_a_trim_beyond_the_previous_page_interrupts_a_listing():
    machine = restarted_after(*BEGINNING, PUT_ONE, commands.trim_changes(0), PUT_ONE)
    base = machine.change_log.state.base
    assert [history(machine, after=after, through=5).is_trimmed for after in (base - 1, base)] == [True, False]
    assert not history(machine).is_trimmed


@pytest.mark.parametrize(
    ("source", "span", "has_gap"),
    [(DEPARTED, RETAINED, True), (DEPARTED, OUTSIDE, False), (TWO, RETAINED, False), (None, RETAINED, False)],
)
@pytest.mark.parametrize("is_queued", [False, True])
def test_a_shard_on_its_way_is_a_gap_only_if_the_caller_misses_its_changes(source, span, has_gap, is_queued):
    machine = restarted_after(*BEGINNING)
    machine.ownership.descriptors[2] = (
        ShardDescriptor(2, queue=[QueuedEvent(Event.GAINED, 2, *span, source)])
        if is_queued
        else ShardDescriptor(2, State.PULLING, 2, *span, source)
    )
    assert history(machine).covered_from_ms == (REPLICA.wall_ms() if has_gap else 0)


@pytest.mark.parametrize(
    ("source", "span", "covered_from_ms"),
    [(DEPARTED, RETAINED, 7000), (DEPARTED, OUTSIDE, 0), (TWO, RETAINED, 0)],
)
def test_a_shard_that_has_arrived_ends_a_gap_only_if_the_caller_misses_its_changes(
    source, span, covered_from_ms
):
    machine = restarted_after(*BEGINNING)
    arrivals = machine.change_log.state.arrivals
    arrivals.add(start=span[0], end=span[1], source=source.gid, joined=source.joined, wall_ms=7000)
    assert history(machine).covered_from_ms == covered_from_ms
    assert change_log_status(machine, REPLICA.wall_ms()).since_ms == 0, (
        "the source still has the earlier changes"
    )


# ---- Watches


def poll(machine, after, segments=1, delivered=0, wants_previous=False):
    """The updates for this many watches of the retained prefix, which have seen the entry `after`."""
    cursor = WatchCursor(machine.incarnation, after, 1, delivered_changes=delivered)
    request = Poll(bytes(WATCHER_BYTES), 0, [WatchSegment((RETAINED,), cursor)] * segments, wants_previous)
    return unpack_updates(parse_reply(run(watching.WatchService(REPLICA, machine).poll(pack_poll(request))))[1])


def test_a_watch_that_the_buffer_can_serve_is_confirmed_as_current():
    machine = restarted_after(*BEGINNING, PUT_ONE)
    machine.apply(entries((4000, step) for step in [*BEGINNING, PUT_ONE, PUT_ONE])[3:])
    (update,) = poll(machine, after=3)
    assert update.changes == [(4, b"a/1", b"1")] and not update.segments


def test_a_watch_resumes_from_the_log_in_the_middle_of_an_entry():
    (update,) = poll(
        restarted_after(*BEGINNING, writes((PUT, b"a/1", b"1"), (PUT, b"a/2", b"2"))), 3, delivered=1
    )
    assert update.changes == [(3, b"a/2", b"2")]


def test_one_poll_reads_only_as_many_pages_of_the_log_as_fit_into_a_reply():
    pages = watching.REPLY_BYTES // PAGE_BYTES
    updates = poll(restarted_after(*BEGINNING, PUT_ONE), after=2, segments=pages + 1)
    assert [len(update.changes) for update in updates] == [1] * pages + [0]


@pytest.mark.parametrize(("wants_previous", "counts"), [(False, [1, 1]), (True, [1, 0])])
def test_previous_values_count_towards_the_size_of_a_reply(wants_previous, counts, monkeypatch):
    monkeypatch.setattr(watching, "REPLY_BYTES", 100)
    machine = new_machine()
    machine.apply(entries((1000, step) for step in [*BEGINNING, writes((PUT, b"a/1", bytes(100))), PUT_ONE]))
    assert [len(update.changes) for update in poll(machine, 3, 2, wants_previous=wants_previous)] == counts


@pytest.mark.parametrize(("large_changes", "replied"), [(0, [True, False, True]), (1, [True, True, True])])
def test_one_iteration_builds_only_one_large_reply_and_shares_it(large_changes, replied, monkeypatch):
    monkeypatch.setattr(watching, "LARGE_REPLY_CHANGES", large_changes)
    machine = new_machine()
    machine.apply(entries((1000, step) for step in [*BEGINNING, PUT_ONE]))
    service = watching.WatchService(REPLICA, machine)

    async def scenario():
        cursor = WatchCursor(machine.incarnation, 2, 1)
        segments = [(WatchSegment(((b"a/", end),), cursor),) for end in (b"b", b"c", b"b")]
        tasks = [asyncio.create_task(service._reply(each, False, 0)) for each in segments]
        await asyncio.sleep(0)
        assert [task.done() for task in tasks] == replied
        assert all(reply.has_changes for reply in await asyncio.gather(*tasks))

    run(scenario())


def test_a_poll_gets_its_turn_while_another_watcher_needs_a_large_reply_in_every_iteration(monkeypatch):
    monkeypatch.setattr(watching, "LARGE_REPLY_CHANGES", 0)
    machine = new_machine()
    machine.apply(entries((1000, step) for step in [*BEGINNING, PUT_ONE]))
    service = watching.WatchService(REPLICA, machine)
    served = []

    async def poll_until(*ends):
        for end in ends:
            await service._reply(
                (WatchSegment(((b"a/", end),), WatchCursor(machine.incarnation, 2, 1)),), False, 0
            )
            served.append(end)
            await asyncio.sleep(0)

    async def scenario():
        async with asyncio.TaskGroup() as watchers:
            # These two begin in the next iteration, in which they run before the busy watcher's turn ends.
            cancelled = watchers.create_task(poll_until(b"c"))
            watchers.create_task(poll_until(b"d"))
            await poll_until(b"b")
            cancelled.cancel()
            await poll_until(*[b"b%d" % number for number in range(20)])
        assert served.index(b"d") <= 2 and len(served) == 22

    run(scenario())


@in_virtual_time
async def test_watchers_at_the_same_position_share_one_read_of_the_log(monkeypatch):
    machine, scans = restarted_after(*BEGINNING, PUT_ONE), []
    service, scan = watching.WatchService(REPLICA, machine), machine.engine.scan
    monkeypatch.setattr(machine.engine, "scan", lambda *bounds: scans.append(bounds) or scan(*bounds))
    segment = WatchSegment((RETAINED,), WatchCursor(machine.incarnation, 2, 1))
    replies = {
        await service.poll(pack_poll(Poll(watcher * WATCHER_BYTES, 0, [segment]))) for watcher in (b"1", b"2")
    }
    assert len(replies) == len(scans) == 1
