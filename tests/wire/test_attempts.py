"""Stall timeouts and the skipping of absent replicas, with the real dialer and streams on simulated cables."""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from random import Random

import pytest

from shardkv.gateway.clerks import BorrowedDialer
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.rpc import attempts, stream
from shardkv.wire.rpc.attempts import SKIP_SECONDS, Stalled, attempt, is_absent
from shardkv.wire.rpc.dialer import CONNECT_SECONDS, TcpDialer
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.retries import MAX_STALL_FACTOR, CallResult, ReplicaCaller, Retries
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.security.auth import Member
from shardkv.wire.util.address import LeaderTracker
from tests.doubles.dialling import Scripted
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.wire.cable import Cable
from tests.wire.untracked import untracked_stream

A, B, C, D = (f"127.0.0.1:{port}" for port in (1, 2, 3, 4))
RATE = 1 << 18  # The bytes per second of a narrow cable.


class Replica(Cable):
    """For "get", it replies with as many bytes as the payload says. For "sleep", it waits that many seconds."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []

    async def _handle(self, method: str, payload: bytes) -> bytes:
        self.calls.append(method)
        if method == "sleep":
            await asyncio.sleep(float(payload))
        if method == "store":
            await asyncio.sleep(0.8)
        return bytes(int(payload)) if method == "get" else b"done"

    def _stream(self) -> ServerStream:
        self.streams.append(
            untracked_stream(Authenticator(Member("c", 1, 1)), self._handle, lambda *message: None)
        )
        return self.streams[-1]


Replicas = dict[str, Replica]


def on_cables(scenario: Callable[[TcpDialer, Replicas], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        replicas, dialer = {address: Replica() for address in (A, B, C, D)}, TcpDialer("c")

        def dial(factory, host, port):
            return replicas[f"{host}:{port}"].dial(factory, host, port)

        asyncio.get_running_loop().create_connection = dial
        try:
            await scenario(dialer, replicas)
        finally:
            await dialer.close()
            for replica in replicas.values():
                for each in replica.streams:
                    each.abort()

    def test() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(stream, "acked_bytes", lambda end: end.accepted)
            run(main())

    test.__name__ = scenario.__name__
    return test


def now() -> float:
    return asyncio.get_running_loop().time()


async def seconds_until_failure(call: Awaitable[object], kind: type[Exception], text: str) -> float:
    began = now()
    with pytest.raises(kind, match=text) as raised:
        await call
    assert raised.type is kind
    return now() - began


# ---- The stall timeout


@on_cables
async def test_a_reply_that_is_arriving_is_not_abandoned(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    assert len(await attempt(dialer, A, "get", b"%d" % (5 * RATE), 1.0)) == 5 * RATE
    assert dialer.seconds_since_transfer(A) == inf


@on_cables
async def test_a_gateway_waits_for_an_arriving_reply_on_the_dialer_of_its_process(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    assert len(await attempt(BorrowedDialer(dialer), A, "get", b"%d" % (5 * RATE), 1.0)) == 5 * RATE


@on_cables
async def test_a_request_that_is_being_sent_is_not_abandoned_and_leaves_the_server_its_time(dialer, replicas):
    """The cable buffers the whole request, as a proxy does. Only the server's pongs show the progress."""
    replicas[A].bytes_per_second = RATE
    assert await attempt(dialer, A, "store", bytes(5 * RATE), 1.3) == b"done"


@on_cables
async def test_a_full_send_buffer_counts_as_a_transfer_only_after_the_handshake(dialer, replicas):
    """An older server does not report the progress of a request."""
    assert dialer.seconds_since_transfer(A) == inf
    assert not dialer.is_connected(A) and dialer.seconds_since_transfer(A) == inf
    await dialer.call(A, "echo", b"", 1.0)
    assert dialer.is_connected(A) and dialer.seconds_since_transfer(A) == inf
    dialer._connection(A)._stream.pause_writing()
    assert dialer.seconds_since_transfer(A) == 0


@on_cables
async def test_a_call_that_is_queued_behind_a_large_reply_is_not_abandoned(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    large = asyncio.create_task(dialer.call(A, "get", b"%d" % (5 * RATE), 60.0))
    await asyncio.sleep(0.5)
    assert await attempt(dialer, A, "echo", b"", 1.0) == b"done" and large.done()


@on_cables
async def test_a_reply_may_finish_on_a_stream_with_an_old_login(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    asyncio.get_running_loop().call_later(0.5, dialer.log_in_again)
    assert len(await attempt(dialer, A, "get", b"%d" % (5 * RATE), 1.0)) == 5 * RATE


@on_cables
async def test_a_server_that_only_replies_to_pings_has_stalled(dialer, replicas):
    assert await attempt(dialer, A, "sleep", b"4.9", 5.0) == b"done"
    stalling = attempt(dialer, A, "sleep", b"5.1", 5.0)
    assert await seconds_until_failure(stalling, Stalled, f"^{A}: no reply within 5 s$") == pytest.approx(5)


@on_cables
async def test_the_stall_timeout_starts_again_after_a_transfer(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    stalling = attempt(dialer, A, "sleep", b"60".ljust(2 * RATE), 3.0)
    assert await seconds_until_failure(stalling, Stalled, "no reply") == pytest.approx(5, abs=0.1)


@on_cables
async def test_the_rtt_is_added_to_the_stall_timeout(dialer, replicas):
    replicas[A].delay = 0.2
    await dialer.call(A, "echo", b"", 5.0)
    assert await attempt(dialer, A, "sleep", b"0.2", 0.3) == b"done"
    await seconds_until_failure(attempt(dialer, A, "sleep", b"0.4", 0.3), Stalled, "within 0.7 s")


@on_cables
async def test_a_transfer_does_not_extend_the_deadline(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    call = attempt(dialer, A, "get", b"%d" % (5 * RATE), 1.0, now() + 3)
    assert await seconds_until_failure(call, Unreachable, "within 3 s") == pytest.approx(3)


@on_cables
async def test_a_transfer_does_not_extend_an_attempt_for_ever(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(attempts, "MAX_ATTEMPT_SECONDS", 2.0)
        call = attempt(dialer, A, "get", b"%d" % (5 * RATE), 1.0)
        assert await seconds_until_failure(call, Unreachable, "within 3 s") == pytest.approx(3)


@on_cables
async def test_a_transfer_that_stops_ends_its_attempt(dialer, replicas):
    replicas[A].bytes_per_second = RATE
    asyncio.get_running_loop().call_later(2, setattr, replicas[A], "plugged", False)
    call = attempt(dialer, A, "get", b"%d" % (5 * RATE), 1.0)
    assert await seconds_until_failure(call, Unreachable, "stopped replying") < 4.5


def test_a_timeout_error_of_the_dialer_is_not_taken_for_a_stall():
    def script(*call):
        raise TimeoutError("a bug")

    with pytest.raises(TimeoutError, match="a bug"):
        run(attempt(Scripted(script), A, "get", b"", 1.0))


@on_cables
async def test_a_finished_attempt_leaves_no_timer(dialer, replicas):
    await attempt(dialer, A, "echo", b"", 1.0, replicas=(A, B, C))
    await dialer.close()
    await asyncio.sleep(2)
    assert len(replicas[A].streams) == 1, "a timer would have dialled again"


# ---- Absent replicas


@on_cables
async def test_a_silent_replica_is_skipped_once_a_majority_is_connected(dialer, replicas):
    replicas[A].plugged = False
    for expected in (2 * SKIP_SECONDS, SKIP_SECONDS):  # The first attempt has to dial the others.
        call = attempt(dialer, A, "echo", b"", 5.0, replicas=(A, B, C))
        assert await seconds_until_failure(call, Unreachable, f"{A}: cannot connect") == pytest.approx(expected)


@on_cables
async def test_an_attempt_is_interrupted_once_if_it_stalls_while_it_is_skipped(dialer, replicas):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    replicas[A].plugged = False
    call = attempt(dialer, A, "echo", b"", 2 * SKIP_SECONDS, replicas=(A, B, C))
    await seconds_until_failure(call, Stalled, "within 0.5 s")
    assert not errors


@on_cables
async def test_no_replica_is_skipped_unless_more_than_half_are_connected(dialer, replicas):
    replicas[A].plugged = replicas[D].plugged = False
    call = attempt(dialer, A, "echo", b"", 5.0, replicas=(A, B, C, D))
    assert await seconds_until_failure(call, Unreachable, "cannot connect") == pytest.approx(CONNECT_SECONDS)
    assert is_absent(dialer, A, (A, B, C)) and not is_absent(dialer, B, (A, B, C))


@on_cables
async def test_a_slow_replica_with_a_connection_is_not_skipped_and_no_other_is_dialled(dialer, replicas):
    assert await attempt(dialer, A, "sleep", b"3", 5.0, replicas=(A, B, C)) == b"done"
    assert not replicas[B].streams


@on_cables
async def test_a_distant_replica_is_reached_after_a_skip_and_never_gets_the_skipped_call(dialer, replicas):
    replicas[A].delay = 0.15
    await seconds_until_failure(attempt(dialer, A, "first", b"", 5.0, replicas=(A, B, C)), Unreachable, A)
    assert await attempt(dialer, A, "second", b"", 5.0, replicas=(A, B, C)) == b"done"
    assert replicas[A].calls == ["second"]


def test_a_dialer_that_reports_nothing_has_no_absent_replicas_and_no_transfers():
    dialer = Scripted(lambda *call: b"")
    assert dialer.is_connected(A) and not is_absent(dialer, A, (A, B, C))
    assert dialer.seconds_since_transfer(A) == inf


# ---- Repeated attempts


def test_the_stall_timeout_doubles_for_one_call_at_one_replica_until_it_succeeds():
    replies = {b"ok": ok_reply(b""), b"busy": reject(Code.BUSY), b"gone": None}

    async def script(address, method, payload):
        if payload not in replies:
            await asyncio.Future()
        if replies[payload] is None:
            raise Unreachable("connection refused")
        return replies[payload]

    async def main():
        caller = ReplicaCaller(Scripted(script))

        async def seconds(address=A, method="get"):
            began = now()
            assert isinstance((await caller.call(address, method, b"", 1.0)).error, Stalled)
            return round(now() - began)

        assert [await seconds(), await seconds()] == [1, 2]
        assert [await seconds(address=B), await seconds(method="put")] == [1, 1]
        await caller.call(A, "get", b"busy", 1.0)
        await caller.call(A, "get", b"gone", 1.0)
        assert [await seconds() for _ in range(4)] == [4, 8, MAX_STALL_FACTOR, MAX_STALL_FACTOR]
        await caller.call(A, "get", b"ok", 1.0)
        assert await seconds() == 1

    run(main())


@in_virtual_time
async def test_concurrent_stalls_double_the_stall_timeout_only_once():
    caller = ReplicaCaller(Scripted(lambda *call: asyncio.Future()))
    for expected in (1, 2, 4):
        began = now()
        await asyncio.gather(*(caller.call(A, "get", b"", 1.0) for _ in range(8)))
        assert now() - began == pytest.approx(expected)


@pytest.mark.parametrize(
    ("reply", "following", "reason"),
    [
        (reject(Code.BUSY, C), A, f"{A}: BUSY {C}"),
        (reject(Code.NOT_LEADER, C), C, f"no reply from the leader {C} ({A}: not the leader)"),
        (reject(Code.NOT_LEADER), B, f"{A}: NOT_LEADER"),
        (reject(Code.RETRY, C), B, f"{A}: RETRY {C}"),
        (b"", B, f"{A}: the reply is empty"),
    ],
)
def test_a_failed_attempt_has_a_reason_and_chooses_the_next_replica(reply, following, reason):
    leader, caller = LeaderTracker(A, Random(1)), ReplicaCaller(Scripted(lambda *call: reply))
    result = run(caller.call_leader(leader, (A, B, C), "get", b"", 1.0))
    assert (leader.address, result.reason) == (following, reason)


def test_a_replica_that_serves_a_call_is_the_leader_again():
    leader = LeaderTracker(A, Random(1))

    def script(*call):
        leader.on_failure(A, (A, B, C))  # Another call has failed meanwhile.
        return ok_reply(b"body")

    result = run(ReplicaCaller(Scripted(script)).call_leader(leader, (A, B, C), "get", b"", 1.0))
    assert result == CallResult(A, Code.OK, b"body") and leader.address == A


class NoJitter(Random):
    def uniform(self, low, high):
        return 1.0


@in_virtual_time
async def test_pauses_double_up_to_their_limit_and_none_reaches_the_deadline():
    retries, times = Retries(15.0, (1.0, 4.0), NoJitter()), []
    while await retries.pause():
        times.append(now())
    assert times == [1, 3, 7, 11] and now() == 11 and retries.count == 4


@in_virtual_time
async def test_a_pause_lasts_as_long_as_the_server_has_requested():
    retries = Retries(10.0, (1.0, 4.0), NoJitter())
    assert await retries.pause(3.0) and now() == 3
    assert await retries.pause(0.5) and now() == 5
    assert not await retries.pause(5.0) and now() == 5
