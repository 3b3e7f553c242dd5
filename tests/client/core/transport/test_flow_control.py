"""The congestion window of a batcher shrinks when its group is overloaded, and grows again afterwards."""

import asyncio

import pytest

from shardkv.client.core.transport.flow_control import FlowControl
from shardkv.client.core.transport.options import BatcherOptions
from tests.client.one_clerk import against_one_group

OPTIONS = BatcherOptions()
RTT_SECONDS = 0.001


def allowed_operations(flow: FlowControl) -> int:
    return flow.frame_limits(100_000, 1)[0]


def with_full_window() -> FlowControl:
    flow = FlowControl(OPTIONS)
    flow.on_reply(0.0, RTT_SECONDS, allowed_operations(flow), 1)
    assert allowed_operations(flow) == OPTIONS.max_frame_operations
    return flow


def test_each_busy_reply_halves_the_window_down_to_one_operation() -> None:
    flow = with_full_window()
    flow.on_busy()
    assert allowed_operations(flow) == OPTIONS.max_frame_operations // 2
    for _ in range(20):
        flow.on_busy()
    assert allowed_operations(flow) == 1


def test_a_late_reply_shrinks_the_window_in_proportion_and_it_regrows_slowly() -> None:
    flow = with_full_window()
    flow.on_reply(1.0, 1.0 + RTT_SECONDS + 4 * OPTIONS.target_delay_seconds, OPTIONS.max_frame_operations, 1)
    shrunk = allowed_operations(flow)
    assert shrunk == OPTIONS.max_frame_operations // 4
    flow.on_reply(5.0, 5.0 + RTT_SECONDS, shrunk, 1)
    assert shrunk < allowed_operations(flow) < 2 * shrunk


# ---- Slow groups

BASE_SECONDS = 2.0


def with_slow_group() -> FlowControl:
    flow = FlowControl(OPTIONS)
    flow.on_reply(0.0, 0.01, 1, 1)
    flow.base_latency = BASE_SECONDS
    reply(flow, 1.0, 1)
    return flow


def reply(flow: FlowControl, sent_at: float, operations: int, delay: float = 0.0) -> None:
    flow.operations_in_flight = operations
    flow.on_reply(sent_at, sent_at + BASE_SECONDS + delay, operations, 1)


def allowed_in_flight(flow: FlowControl) -> int:
    flow.operations_in_flight = 0
    while flow.may_send_to_slow_group():
        flow.operations_in_flight += 1
    return flow.operations_in_flight


@pytest.mark.parametrize(
    ("operations", "delay", "allowed"),
    [(511, 0, 1024), (512, 0, 1536), (1024, -1, 2048), (1024, 0.5, 2048), (1024, 0.56, 800), (600, 2, 300)],
)
def test_the_window_of_a_slow_group_follows_only_the_delay_above_its_base_latency(
    operations: int, delay: float, allowed: int
) -> None:
    flow = with_slow_group()
    reply(flow, 10.0, operations, delay)
    assert allowed_in_flight(flow) == allowed


def test_late_frames_shrink_a_slow_groups_window_once_per_round_trip() -> None:
    flow = with_slow_group()
    for sent_at, allowed in ((10.0, 512), (13.0, 512), (15.0, 256)):
        reply(flow, sent_at, 1024, BASE_SECONDS)
        assert allowed_in_flight(flow) == allowed


def test_a_slow_groups_window_starts_afresh_only_long_after_congestion() -> None:
    flow = with_slow_group()
    flow.on_busy()
    for sent_at, allowed in ((10.0, 512), (70.0, 512), (71.0, 1024)):
        reply(flow, sent_at, 1)
        assert allowed_in_flight(flow) == allowed


def test_busy_replies_halve_a_slow_groups_window_once_until_a_frame_succeeds() -> None:
    flow = with_slow_group()
    for sent_at, allowed in ((10.0, 512), (20.0, 256)):
        for _ in range(5):
            flow.on_busy()
        assert allowed_in_flight(flow) == allowed
        reply(flow, sent_at, 1)


def test_a_slow_groups_queue_is_forgotten_with_the_first_reply_that_did_not_wait() -> None:
    flow = with_slow_group()
    reply(flow, 10.0, 1, delay=4.0)
    assert flow.needed_seconds() == BASE_SECONDS + OPTIONS.latency_margin * 4.0
    reply(flow, 20.0, 1, delay=-1.0)
    assert flow.needed_seconds() == BASE_SECONDS


def test_only_writes_to_one_key_may_fill_a_slow_groups_window_with_one_frame() -> None:
    flow = with_slow_group()
    assert flow.frame_limits(100_000, 1, repeats_key=True)[0] == 512
    assert allowed_operations(flow) == 128
    flow.frames_in_flight = 1
    assert flow.frame_limits(100_000, 1, repeats_key=True)[0] == 128
    for _ in range(20):
        flow.on_busy()
        reply(flow, 10.0, 1, delay=OPTIONS.target_delay_seconds)
    assert allowed_operations(flow) == 1


def test_a_slow_group_gets_a_limited_number_of_frames() -> None:
    flow = with_slow_group()
    flow.frames_in_flight, flow.operations_in_flight = OPTIONS.slow_group_frames - 1, 80
    assert flow.may_send_to_slow_group()
    flow.frames_in_flight += 1
    assert not flow.may_send_to_slow_group()


@pytest.mark.parametrize(("base_latency", "allowed"), [(0.249, 1024), (0.25, 256)])
def test_frames_become_smaller_once_a_group_counts_as_slow(base_latency: float, allowed: int) -> None:
    flow = with_full_window()
    flow.base_latency = base_latency
    assert allowed_operations(flow) == allowed


@against_one_group
async def test_a_lone_batch_is_divided_only_if_it_is_large(group, clerk):
    async def frames_for(writes):
        before = len(group.frames)
        async with clerk.batch() as batch:
            for number in range(writes):
                batch.put(str(number), "value")
        return len(group.frames) - before

    assert [await frames_for(writes) for writes in (100, 256, 600)] == [1, 1, 2]


@against_one_group
async def test_a_large_call_that_needs_several_frames_has_two_in_flight(group, clerk):
    async def write(writes, value):
        async with clerk.batch() as batch:
            for number in range(writes):
                batch.put(str(number), value)

    for writes, value in (400, b"value"), (200, bytes(30_000)):
        await write(writes, value)  # This opens the congestion window.
        before = len(group.frames)
        group.gate.clear()
        writing = asyncio.create_task(write(writes, value))
        await asyncio.sleep(0.01)
        in_flight = len(group.frames) - before
        group.gate.set()
        await writing
        assert in_flight == 2, writes
