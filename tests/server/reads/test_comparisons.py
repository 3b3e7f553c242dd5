"""Validation of read-only transactions: the reply of one group, and a clerk's conclusion from several."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from shardkv.client.txn.buffer import MAX_VALIDATION_ATTEMPTS, ReadValidation
from shardkv.raft.protocol.messages import Entry, SnapshotMeta
from shardkv.server.reads.path import ReadPath
from shardkv.server.reads.reader import Reader
from shardkv.server.reads.validation import validate_reads
from shardkv.state import commands
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import APPEND, COMPARE, DELETE_RANGE, PUT, Status, pack_range
from shardkv.wire.kv.transactions import (
    AS_EXPECTED,
    NO_LOG_POSITION,
    NOT_AS_EXPECTED,
    RETRY_COMPARISON,
    Body,
    LogPosition,
    ResolveAction,
    fingerprint,
    fingerprint_of_pairs,
    pack_as_expected,
    pack_comparison,
    unpack_as_expected,
    unpack_comparison,
)
from tests.doubles import replica_double
from tests.state.moving_group import CLOSE_RIGHT, MIGRATE_RIGHT, SPLIT, Group, prepare, settle
from tests.state.one_machine import entry

READ = Body(((b"b", b"1"), (b"x", None)), ((b"f", b"h", fingerprint_of_pairs([(b"g", b"2")])),))


def make_group() -> Group:
    group = Group()
    for key, value in ((b"b", b"1"), (b"g", b"2")):
        group.write((1, 100 + key[0]), bytes([PUT]), [key], [value])
    return group


def compare(group: Group, body: Body = READ, since: LogPosition = NO_LOG_POSITION) -> tuple[int, bytes]:
    def log_after(index: int) -> Sequence[Entry]:
        return [entry(n, command) for n, command in enumerate(group.history, 1) if n > index]

    return validate_reads(group.machine, pack_comparison(since, transactions.pack(body)), log_after)[:2]


def test_a_group_compares_what_it_serves_and_names_the_rest() -> None:
    group = make_group()
    status, answer = compare(group)
    assert status == Status.OK and unpack_as_expected(answer) == ((0, group.machine.applied.index), [])
    assert compare(group, Body(((b"b", b"2"),))) == (Status.OK, bytes([NOT_AS_EXPECTED]) + b"b")
    assert compare(group, Body(ranges=((b"f", b"z", READ.ranges[0][2]), (b"a", b"c", b"")))) == (
        Status.OK,
        bytes([NOT_AS_EXPECTED]) + b"a",
    )
    for command in (SPLIT, MIGRATE_RIGHT, CLOSE_RIGHT):
        group.log(command)
    assert unpack_as_expected(compare(group)[1])[1] == [1], "key x belongs to another group"


def test_a_key_that_a_transaction_may_write_cannot_be_validated() -> None:
    group = make_group()
    prepare(group, 1, Body(writes=((PUT, b"ga", b""),)))
    assert compare(group)[0] == Status.LOCKED
    assert compare(group, Body(READ.expected))[0] == Status.OK
    settle(group, 1, ResolveAction.ABORT, b"ga")
    assert compare(group)[0] == Status.OK


WRITES: list[tuple[Callable[[Group], object], int]] = [
    (lambda group: group.write((2, 1), bytes([APPEND]), [b"c"], [b""]), AS_EXPECTED),
    (lambda group: group.write((2, 1), bytes([PUT]), [b"b"], [b"1"]), RETRY_COMPARISON),
    (lambda group: group.write((2, 1), bytes([PUT]), [b"fa"], [b""]), RETRY_COMPARISON),
    (lambda group: group.write((2, 1), bytes([DELETE_RANGE]), [b"m"], [pack_range(b"n", 0)]), RETRY_COMPARISON),
    (lambda group: group.transact((2, 1), Body(((b"b", b"1"),), (), ((PUT, b"c", b""),))), AS_EXPECTED),
    (lambda group: group.transact((2, 1), Body(writes=((PUT, b"a", b""), (PUT, b"x", b"")))), RETRY_COMPARISON),
    (lambda group: group.log(SPLIT), RETRY_COMPARISON),
]


@pytest.mark.parametrize(("write", "answer"), WRITES)
def test_a_later_write_is_found_in_the_log(write: Callable[[Group], object], answer: int) -> None:
    group = make_group()
    point = unpack_as_expected(compare(group)[1])[0]
    assert compare(group, since=point)[1][0] == AS_EXPECTED
    write(group)
    assert compare(group, since=point)[1][0] == answer


def test_a_participant_that_was_prepared_and_resolved_meanwhile_is_found() -> None:
    group = make_group()
    point = unpack_as_expected(compare(group)[1])[0]
    prepare(group, 1, Body(writes=((PUT, b"b", b"1"),)))
    settle(group, 1, ResolveAction.COMMIT, b"b")
    assert compare(group, since=point) == (Status.OK, bytes([RETRY_COMPARISON]))


def test_one_groups_log_index_is_not_valid_at_the_next_owner_of_the_keys() -> None:
    """The keys migrate between two requests. Their new group has entries with the same indexes, none of them a
    write.
    """
    before, after = make_group(), Group()
    after.log(commands.begin(2))
    for key, value in ((b"b", b"1"), (b"g", b"2")):
        after.write((1, 100 + key[0]), bytes([PUT]), [key], [value])
    before.write((2, 2), bytes([PUT]), [b"c"], [b""])
    point = unpack_as_expected(compare(before)[1])[0]
    before.write((2, 1), bytes([PUT]), [b"b"], [b"changed"])
    assert after.machine.applied.index == point[1]
    assert compare(after, since=point) == (Status.OK, bytes([RETRY_COMPARISON]))


@pytest.mark.parametrize(("kept", "is_known"), [(range(8, 11), True), (range(8, 10), False), (range(0), False)])
def test_a_comparison_needs_the_whole_log_since_the_entry(kept: range, is_known: bool) -> None:
    """Entry 10 is the last applied one. Either more was written since entry 7 than one reply covers, or the log
    begins later.
    """
    entries = [entry(n, b"") for n in kept]
    server: Any = SimpleNamespace(
        _replica=replica_double(log_after=lambda index, limit: (0, entries)),
        _machine=SimpleNamespace(applied=SnapshotMeta(10, 1)),
    )
    assert ReadPath._log_after(server, 7) == (entries if is_known else None)


def test_one_request_reads_a_bounded_amount_and_the_clerk_requests_the_remainder() -> None:
    """Otherwise a request of a few bytes could make a replica read for seconds."""
    group, value = Group(), b"v" * (1 << 20)
    keys = [b"%d" % number for number in range(9)]
    for number, key in enumerate(keys):
        group.write((1, 1 + number), bytes([PUT]), [key], [value])
    moment = ReadValidation(Body(tuple((key, fingerprint(value)) for key in keys)))
    sizes = list[int]()
    while (question := moment.next_request()) is not None:
        sizes.append(request_of(moment)[1])
        moment.on_reply(
            compare(group, transactions.unpack(unpack_comparison(question[2])[1]), request_of(moment)[0])[1]
        )
    assert moment.outcome == (Status.OK, b"")
    assert sizes == [9, 5, 1, 4, 4, 1]


def test_a_frame_of_comparisons_yields_to_other_tasks() -> None:
    group, value = Group(), b"v" * (1 << 20)
    group.write((1, 1), bytes([PUT]), [b"k"], [value])
    question = pack_comparison(NO_LOG_POSITION, transactions.pack(Body(((b"k", fingerprint(value)),))))
    count = 10
    section = frames.pack_section(
        1, frames.NO_SESSION, 0, bytes([COMPARE]) * count, [], [b"k"] * count, [question] * count
    )
    frame = frames.pack_frame(frames.READ, 0, 0, [section], version=frames.VERSION)
    looks = list[int]()

    @contextmanager
    def looking() -> Iterator[None]:
        looks.append(1)
        yield

    (reply,) = frames.unpack_reply(asyncio.run(Reader(group.machine, looking).read(frame)))[1]
    assert reply.statuses == bytes([Status.OK] * 4 + [Status.NOT_ANSWERED] * 6)
    assert len(looks) == 4


def request_of(moment: ReadValidation) -> tuple[LogPosition, int]:
    """Return the request's log position and its number of keys."""
    question = moment.next_request()
    assert question is not None
    since, packed = unpack_comparison(question[2])
    return since, len(transactions.unpack(packed).keys)


def test_validation_takes_one_round_for_one_group_and_two_for_several() -> None:
    body = Body(((b"a", None), (b"b", None), (b"c", None)))
    alone = ReadValidation(body)
    assert request_of(alone) == (NO_LOG_POSITION, 3)
    alone.on_reply(pack_as_expected((1, 7), []))
    assert alone.outcome == (Status.OK, b"") and alone.next_request() is None

    both = ReadValidation(body)
    one, two = (1, 7), (2, 9)
    for question, answer in (
        ((NO_LOG_POSITION, 3), (one, [1, 2])),
        ((NO_LOG_POSITION, 2), (two, [])),
        ((one, 1), ((1, 8), [0])),  # The key has migrated meanwhile.
        ((NO_LOG_POSITION, 3), (one, [1, 2])),
        ((NO_LOG_POSITION, 2), (two, [])),
        ((one, 1), ((1, 8), [])),
        ((two, 2), (two, [])),
    ):
        assert both.outcome is None and request_of(both) == question
        both.on_reply(pack_as_expected(*answer))
    assert both.outcome == (Status.OK, b"")


def test_constantly_written_keys_fall_back_to_a_commit() -> None:
    moment = ReadValidation(READ)
    for _ in range(MAX_VALIDATION_ATTEMPTS):
        assert request_of(moment)[0] == NO_LOG_POSITION
        moment.on_reply(bytes([RETRY_COMPARISON]))
    assert moment.next_request() is None and moment.outcome is None
