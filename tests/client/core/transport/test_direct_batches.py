"""The batch of a lone blocking caller takes the direct path, and has the same effects as in the core."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any
from unittest import mock

import pytest

from shardkv import BatchError, ClerkClosed, OutcomeUnknown, ShardClerk
from shardkv.client._sync import driver
from shardkv.client.core.operations import WRITE_TRAFFIC
from shardkv.client.core.transport.options import DirectOptions
from shardkv.testing import ThrowawayCluster
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.rpc.blocking_stream import BlockingStream
from tests.client.core.transport.direct_path import (
    at_instruction,
    go_direct,
    interrupt,
    is_direct,
    path_of,
    replica_of,
    suspended,
)
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

KEYS = [b"!low", b"key/a", b"key/b", b"\xf0high"]  # They lie in three shards.
Writes = list[tuple[Any, ...]]  # Each has the name of a batch's method, and its arguments.


@pytest.fixture(scope="module")
def cluster() -> Iterator[ThrowawayCluster]:
    with ThrowawayCluster() as started:
        yield started


@pytest.fixture
def clerk(cluster: ThrowawayCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[ShardClerk]:
    monkeypatch.setattr(driver, "DIRECT_OPTIONS", DirectOptions(0, route_seconds=600, redial_seconds=0))
    with cluster.clerk() as opened:
        opened.delete_range(None, None)
        go_direct(opened)
        yield opened


def execute(clerk: ShardClerk, writes: Writes) -> list[object]:
    """Return the outcomes, with the type and the text of each error."""
    batch = clerk.batch()
    for method, *arguments in writes:
        getattr(batch, method)(*arguments)
    with suppress(BatchError):
        batch.execute()
    return [(type(each), str(each)) if isinstance(each, Exception) else each for each in batch.results]


def increments(keys: list[bytes]) -> Writes:
    return [("incr", key) for key in keys]


def set_rtt(clerk: ShardClerk, seconds: float) -> None:
    for route in path_of(clerk)._routes.values():
        route.rtt_seconds = seconds


def watch_calls(side_effect: Callable[..., object] = BlockingStream.call) -> Any:
    return mock.patch.object(BlockingStream, "call", autospec=True, side_effect=side_effect)


def random_write(rng: Random, keys: list[bytes], values: list[str]) -> tuple[Any, ...]:
    key, value = rng.choice(keys), rng.choice(values)
    cas = "cas", key, rng.choice([None, *values]), value
    return rng.choice([("put", key, value), ("append", key, value[:1]), ("delete", key), ("incr", key), cas])


def test_a_batch_has_the_same_outcomes_and_effects_on_both_paths(clerk: ShardClerk) -> None:
    rng = Random(1)
    for length in [1, 2, 3, 5, 16, 17, 64, 65, 100, 1100] * 3:
        # An increment of a text fails, and so leaves the reply to the core.
        keys, values = rng.sample(KEYS, rng.randint(1, 4)), rng.choice([["1", "2"], ["1", "text"]])
        writes = [random_write(rng, keys, values) for _ in range(length)]
        found = []
        for path in (path_of(clerk), None):
            execute(clerk, [("delete", key) for key in KEYS])
            go_direct(clerk)
            set_rtt(clerk, 0.001)
            with mock.patch.object(clerk, "_direct", path), watch_calls() as call:
                outcomes = execute(clerk, writes)
            assert call.called == (path is not None)
            found.append((outcomes, clerk.multi_get(KEYS)))
        assert found[0] == found[1]


@pytest.mark.parametrize(
    ("length", "value_bytes", "rtt_seconds", "frame_count"),
    [
        (100, 100, 0.05, 1),
        (1000, 100, 0.001, 2),
        (1000, 100, 0.05, 0),  # The leader is far.
        (4096, 0, 0.001, 4),
        (4097, 0, 0.001, 0),
        (100, 1000, 0.001, 0),  # So few writes are not worth a second commit.
    ],
)
def test_a_batch_takes_successive_frames_only_if_that_is_faster(
    clerk: ShardClerk, length: int, value_bytes: int, rtt_seconds: float, frame_count: int
) -> None:
    pairs = {bytes([number % 250 + 1]) + b"/%d" % number: bytes(value_bytes) for number in range(length)}
    set_rtt(clerk, rtt_seconds)
    served, served_directly = clerk.answered_by_group()[1], path_of(clerk).completed[1]
    with watch_calls() as call:
        assert execute(clerk, [("put", *pair) for pair in pairs.items()]) == [None] * length
    assert call.call_count == frame_count and clerk.answered_by_group()[1] == served + length
    assert path_of(clerk).completed[1] == served_directly + (length if frame_count else 0)
    assert clerk.multi_get(pairs) == pairs


def test_a_batch_with_ttls_or_in_two_groups_is_left_to_the_core(clerk: ShardClerk) -> None:
    assert not is_direct(clerk, lambda: execute(clerk, [("put", KEYS[0], ""), ("expire", KEYS[0], 60)]))
    peek = path_of(clerk)._peek
    with mock.patch.object(path_of(clerk), "_peek", lambda key: (999, 2) if key == KEYS[1] else peek(key)):
        assert not is_direct(clerk, lambda: execute(clerk, increments(KEYS[1:])))
    assert clerk.get(KEYS[1]) == b"1"


def test_a_caller_with_only_batches_reaches_the_direct_path(cluster: ThrowawayCluster) -> None:
    with cluster.clerk() as clerk:

        def write() -> None:
            writes = [("put", "key", "1"), *increments([b"key"] * 99)]
            assert execute(clerk, writes) == [None, *range(2, 101)]

        until(partial(is_direct, clerk, write), seconds=15, poll_seconds=0.0005)


@pytest.mark.parametrize(
    ("reply", "is_applied"),
    [
        *[(reply, False) for reply in (Unreachable("closed", was_sent=False), reject(Code.NOT_LEADER, ""))],
        *[
            (reply, is_applied)
            for reply in (None, Unreachable("broken"), b"\0garbage", reject(Code.RETRY, "later"))
            for is_applied in (False, True)
        ],
    ],
)
def test_a_batch_takes_effect_once_and_in_order_if_its_reply_is_lost(
    clerk: ShardClerk, reply: object, is_applied: bool
) -> None:
    real_call = BlockingStream.call

    def lose_reply(*arguments: Any) -> object:
        if is_applied:
            real_call(*arguments)
        return reply

    set_rtt(clerk, 0.001)
    with watch_calls(lose_reply) as call:  # The batch would have filled two frames.
        assert execute(clerk, increments(KEYS * 300)) == [number for number in range(1, 301) for _ in KEYS]
    call.assert_called_once()
    assert clerk.multi_get(KEYS) == dict.fromkeys(KEYS, b"300")


@pytest.mark.parametrize("wrong_shard", ["another", "unknown"])
@pytest.mark.parametrize("position", [0, 2])
def test_the_core_repeats_only_the_writes_that_went_to_the_wrong_shard(
    clerk: ShardClerk, wrong_shard: str, position: int
) -> None:
    peek = path_of(clerk)._peek
    wrong = peek(KEYS[-1]) if wrong_shard == "another" else (999, 1)

    def peek_wrongly(key: bytes) -> object:
        return wrong if key == KEYS[position] else peek(key)

    with mock.patch.object(path_of(clerk), "_peek", peek_wrongly), watch_calls() as call:
        assert execute(clerk, increments(KEYS[:3] * 2)) == [1, 1, 1, 2, 2, 2]
    call.assert_called_once()


def test_the_core_learns_that_the_writers_of_a_shard_are_slowed(clerk: ShardClerk) -> None:
    real_call = BlockingStream.call

    def slowed(*arguments: Any) -> bytes:
        return ok_reply(frames.with_slowed_sections(real_call(*arguments)[1:], [False, True]))

    with watch_calls(slowed):
        assert execute(clerk, increments(KEYS[:3])) == [1, 1, 1]
    assert clerk._core.operation_router.lanes._slowed_shards == {path_of(clerk)._peek(KEYS[1])[0]}


def test_the_write_of_another_thread_waits_for_any_write_of_the_batch(clerk: ShardClerk) -> None:
    sending, resume, real_call = threading.Event(), threading.Event(), BlockingStream.call

    def delayed(*arguments: Any) -> object:
        sending.set()
        resume.wait()
        return real_call(*arguments)

    with ThreadPoolExecutor(2) as threads, watch_calls(delayed):
        first = threads.submit(execute, clerk, increments(KEYS * 2))
        sending.wait()
        second = threads.submit(clerk.incr, KEYS[-1])
        try:
            until(lambda: len(clerk._core.operations.outstanding) == 9, seconds=15, poll_seconds=0.0005)
        finally:
            resume.set()
        assert (first.result(), second.result()) == ([1] * 4 + [2] * 4, 3)
    assert not clerk._core.operations.last_writes


def test_a_batch_that_times_out_takes_effect_before_the_next_write_or_never(
    cluster: ThrowawayCluster, clerk: ShardClerk
) -> None:
    with suspended(replica_of(cluster)), mock.patch.object(clerk, "timeout", 0.1):
        outcomes = execute(clerk, [("append", key, "old;") for key in KEYS])
    assert [kind for kind, _ in outcomes] == [OutcomeUnknown] * len(KEYS)
    execute(clerk, [("append", key, "new;") for key in KEYS])
    assert set(clerk.multi_get(KEYS).values()) <= {b"new;", b"old;new;"}


def test_closing_the_clerk_ends_each_write_of_a_batch(cluster: ThrowawayCluster, clerk: ShardClerk) -> None:
    (stream,) = path_of(clerk).streams.values()
    stream._wait = wait_for_reply = mock.Mock(wraps=stream._wait)
    with ThreadPoolExecutor(1) as thread, suspended(replica_of(cluster)):
        call = thread.submit(execute, clerk, increments(KEYS))
        until(lambda: wait_for_reply.called, seconds=15, poll_seconds=0.0005)
        clerk.close()
        assert [kind for kind, _ in call.result()] == [OutcomeUnknown] * len(KEYS)
    assert [kind for kind, _ in execute(clerk, increments(KEYS))] == [ClerkClosed] * len(KEYS)


@pytest.mark.costly
@pytest.mark.parametrize("signals", ["one", "a second one stops the cancellation", "the handler writes"])
def test_a_batch_is_applied_at_most_once_and_in_order_wherever_a_signal_hits(
    clerk: ShardClerk, signals: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if signals == "a second one stops the cancellation":
        monkeypatch.setattr(path_of(clerk), "cancel", lambda attempt: None)
    handler, allowed = interrupt, {b"next;", b"first;next;"}
    if signals == "the handler writes":
        handler, allowed = lambda: clerk.append("key", "own;"), {b"own;first;next;", b"first;own;next;"}
    writes = [(frames.PUT, KEYS[0], b""), (frames.APPEND, b"key", b"first;")]
    write = partial(clerk._submit_many, writes, WRITE_TRAFFIC, None, return_errors=True)
    seen = set()
    for number in count(step=7):  # The call has thousands of instructions, and a statement has about seven.
        until(lambda: is_direct(clerk, lambda: clerk.delete("key")), seconds=15, poll_seconds=0.0005)
        completed = path_of(clerk).completed.total()
        with suppress(KeyboardInterrupt):
            if not at_instruction(number, handler, write):
                if path_of(clerk).completed.total() > completed:
                    break
                continue  # The core has sent these writes, for which the caller needs fewer instructions.
        clerk.append("key", "next;")
        seen.add(clerk.get("key"))
    assert seen == allowed
