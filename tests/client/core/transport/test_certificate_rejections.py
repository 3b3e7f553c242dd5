"""When the rejections of a clerk's certificate count as final."""

import asyncio

import pytest

from shardkv import DeadlineExceeded
from shardkv.client.core.operations import Operation
from shardkv.client.core.transport.certificate_rejections import (
    CertificateRejections,
    CertificateSuspected,
    unless_rejected,
)
from shardkv.wire.calls import (
    CertificateRejected,
    Code,
    ConnectionBroken,
    HandshakeFailed,
    Rejection,
    Unreachable,
    ok_reply,
    reject,
)
from shardkv.wire.kv.frames import GET
from shardkv.wire.rpc.retries import CallResult
from tests.sim.loop import run

REPLICAS = ("a", "b", "c")
REJECTED, DOWN, REPLY = CertificateRejected("closed"), Unreachable("refused"), ok_reply(b"")


def is_final(rounds, seconds_per_round=1.0):
    """Each round has one result for each replica."""
    rejections = CertificateRejections()
    denials = [
        rejections.record(CallResult.of(replica, result), REPLICAS, number * seconds_per_round)
        for number, results in enumerate(rounds)
        for replica, result in zip(REPLICAS, results, strict=True)
    ]
    return any(denials)


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        ([[REJECTED] * 3] * 2, False),
        ([[REJECTED] * 3] * 3, True),
        ([[REJECTED, REJECTED, DOWN]] * 3, True),
        ([[REJECTED, DOWN, DOWN]] * 9, False),
        ([[HandshakeFailed("the server's certificate has expired")] * 3] * 9, False),
        ([[REJECTED] * 3] * 2 + [[DOWN] * 3, [REJECTED] * 3], True),
        ([[REJECTED] * 3] * 2 + [[REPLY, DOWN, DOWN], [REJECTED] * 3], False),
        ([[reject(Code.NOT_LEADER, ""), REJECTED, REJECTED]] * 3, True),
    ],
)
def test_a_majority_must_reject_three_times_without_a_reply(rounds, expected):
    assert is_final(rounds) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(0.9, False), (1, True), (15, True), (15.1, False)])
def test_rejections_count_only_if_they_are_neither_too_close_nor_too_far_apart(seconds, expected):
    assert is_final([[REJECTED] * 3] * 3, seconds) == expected


@pytest.mark.parametrize(
    "shed", [HandshakeFailed("closed during the TLS handshake"), ConnectionBroken("broke")]
)
def test_servers_that_close_connections_at_other_steps_too_are_only_overloaded(shed):
    assert not is_final([[REJECTED] * 3, [REJECTED] * 3, [shed] * 3] * 3)
    assert is_final([[shed] * 3] + [[REJECTED] * 3] * 3)


@pytest.mark.parametrize(
    ("last_failure", "expected", "seconds"),
    [
        (Rejection.of_error(REJECTED), CertificateSuspected, 3),
        (Rejection.of_error(DOWN), DeadlineExceeded, 10),
        ("no group serves the shard", DeadlineExceeded, 10),
    ],
)
def test_only_a_rejected_certificate_ends_the_wait_for_an_operation(last_failure, expected, seconds):
    async def main():
        loop = asyncio.get_running_loop()
        began, reply = loop.time(), loop.create_future()
        operation = Operation(GET, b"key", b"", began + 10, reply)
        loop.call_later(2.5, setattr, operation, "reason", last_failure)
        loop.call_later(10, reply.set_exception, DeadlineExceeded("late"))
        with pytest.raises(expected):
            async with unless_rejected(operation):
                await reply
        return loop.time() - began

    assert run(main()) == pytest.approx(seconds, abs=0.01)
