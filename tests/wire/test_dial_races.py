"""The exact order of events in a race between the addresses of a name. Time is virtual, and each test plays the
servers' part by hand. `test_candidates.py` has races between real servers.
"""

import asyncio
import errno
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from socket import gaierror

import pytest

from shardkv.wire.calls import Code, HandshakeFailed, Unreachable, reject
from shardkv.wire.rpc import dialer
from shardkv.wire.rpc.candidates import GRACE_SECONDS, STAGGER_SECONDS, Failure, Stage, interleaved, race
from shardkv.wire.rpc.dialer import CONNECT_SECONDS, LOOKUP_SECONDS, RETRY_SECONDS, Connection, TcpDialer
from shardkv.wire.rpc.stream import DENIED, RECORD, REJECTED, REPLY, pack_hello
from shardkv.wire.security.auth import Login
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.wire.scripted_sockets import Socket, now

ADDRESS = "nodes.invalid:1"
FIRST, SECOND, THIRD = (f"127.0.0.{number}" for number in (1, 2, 3))
LOOKUP_DELAY = 0.001


# ---- The race alone


def run_race(*attempts: tuple[float, Stage | None], keeps_waiting: bool = False):
    """Each attempt takes some seconds, and then fails at a stage or succeeds. Returns the stage of the race's
    failure, the time of its end, and the stages that it has reported meanwhile.
    """
    by_ip, reported = dict(zip((FIRST, SECOND, THIRD), attempts, strict=False)), []

    async def attempt(ip: str) -> Failure | None:
        seconds, stage = by_ip[ip]
        await asyncio.sleep(seconds)
        return stage and Failure(ip, stage, "")

    def on_stalled(failure: Failure) -> bool:
        reported.append(failure.stage)
        return keeps_waiting

    async def scenario():
        tasks = asyncio.all_tasks()
        failure = await race(interleaved(ADDRESS, list(by_ip)), attempt, 2, on_stalled)
        assert asyncio.all_tasks() == tasks
        return failure and failure.stage, pytest.approx(now()), reported

    return run(scenario())


@pytest.mark.parametrize(
    ("attempts", "stage", "seconds"),
    [
        ([(0.01, None), (0.0, None)], None, 0.01),
        ([(9.0, None), (0.01, None)], None, STAGGER_SECONDS + 0.01),
        ([(0.01, Stage.REFUSED), (0.01, None)], None, 0.02),
        ([(0.01, Stage.REFUSED), (9.0, None)], None, 9.01),
        ([(0.01, Stage.DENIED), (0.01, None)], None, 0.02),
        ([(0.01, Stage.DENIED), (0.01, Stage.DENIED), (0.0, None)], Stage.DENIED, 0.02),
        ([(0.01, Stage.REFUSED), (0.01, Stage.REJECTED), (0.01, Stage.NO_CONTACT)], Stage.REJECTED, 0.03),
    ],
)
def test_a_race_ends_with_its_first_success_or_its_most_informative_failure(attempts, stage, seconds) -> None:
    assert run_race(*attempts) == (stage, seconds, [])


def test_a_failed_handshake_is_reported_once_if_the_other_addresses_stay_silent() -> None:
    attempts, failed = [(0.01, Stage.BROKEN_HANDSHAKE), (9.0, None)], Stage.BROKEN_HANDSHAKE
    assert run_race(*attempts) == (failed, 3 * 0.01 + GRACE_SECONDS, [failed])
    assert run_race(*attempts, keeps_waiting=True) == (None, 9.01, [failed])


# ---- A dialer's races


class Name:
    """A name, a dialer, and the connections that it has made."""

    def __init__(self, ips: tuple[str, ...], login: Login | None) -> None:
        self.ips, self.lookups, self.sockets = list(ips), 0, list[Socket]()
        self.hangs_up = ""  # The machine at this address closes each connection at once.
        self.connect_seconds = 0.0
        self.dialer = TcpDialer("c", login=login)

    async def resolve(self, host: str) -> list[str]:
        self.lookups += 1
        await asyncio.sleep(LOOKUP_DELAY)
        return list(self.ips)

    async def connect(self, factory, ip: str, port: int) -> None:
        await asyncio.sleep(self.connect_seconds)
        self.sockets.append(Socket(factory(), ip))
        if ip == self.hangs_up:
            self.sockets[-1].abort()

    async def start_call(self) -> asyncio.Future[bytes | Unreachable]:
        """Start a call, and wait until a race would have dialled two addresses."""
        result = asyncio.get_running_loop().create_future()
        self.dialer.start_call(ADDRESS, "echo", b"", 30.0, result.set_result)
        await asyncio.sleep(1.5 * STAGGER_SECONDS)
        return result


@asynccontextmanager
async def name_of(*ips: str, login: Login | None = None) -> AsyncIterator[Name]:
    name = Name(ips, login)
    asyncio.get_running_loop().create_connection = name.connect
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dialer, "resolve", name.resolve)
        try:
            yield name
        finally:
            await name.dialer.close()


@pytest.mark.parametrize("iterations", range(4))
@in_virtual_time
async def test_a_welcome_just_after_the_first_one_closes_its_stream_and_gets_no_call(iterations: int) -> None:
    async with name_of(FIRST, SECOND) as name:
        result = await name.start_call()
        winner, loser = name.sockets
        winner.welcome()
        for _ in range(iterations):
            await asyncio.sleep(0)
        if not loser.closed:
            loser.welcome()
        assert loser.closed and not loser.has_call
        await asyncio.sleep(0.1)
        assert winner.has_call and not winner.closed
        winner.receive(RECORD.pack(REPLY, 1, 0, 2) + b"ok")
        assert await result == b"ok"


@in_virtual_time
async def test_only_the_first_stalled_race_keeps_waiting_and_it_may_still_win() -> None:
    async with name_of(FIRST, SECOND, THIRD) as name:
        name.hangs_up = FIRST
        for _ in range(2):
            result = await name.start_call()
            assert isinstance(await result, HandshakeFailed)
            await asyncio.sleep(RETRY_SECONDS)
        winner, loser = (socket for socket in name.sockets if not socket.closed)
        winner.welcome()
        await name.start_call()
        assert winner.has_call and loser.closed and len(name.sockets) == 6


@pytest.mark.parametrize(("is_rejected", "logged"), [(True, 1), (False, 0)])
def test_a_rejection_by_all_machines_is_logged_if_no_call_reports_it(is_rejected, logged, caplog) -> None:
    async def scenario() -> None:
        async with name_of(FIRST, SECOND) as name:
            name.dialer.rtt(ADDRESS)
            await asyncio.sleep(1.5 * STAGGER_SECONDS)
            for socket in name.sockets:
                if is_rejected:
                    socket.receive(pack_hello(REJECTED, b"another cluster"))
                socket.abort()
            await asyncio.sleep(0.01)

    run(scenario())
    assert caplog.messages == [f"no stream to {ADDRESS}: another cluster"] * logged


@pytest.mark.parametrize(
    ("login", "status", "first_again"),
    [(Login("app", "new"), DENIED, SECOND), (Login("app", "new"), REJECTED, FIRST), (None, DENIED, FIRST)],
)
@in_virtual_time
async def test_the_next_race_begins_at_a_failed_machine_only_to_repeat_a_login(
    login, status, first_again
) -> None:
    async with name_of(FIRST, SECOND, login=login) as name:
        await name.start_call()
        name.sockets[0].abort()
        name.sockets[1].receive(pack_hello(status, b"no"))
        await asyncio.sleep(2 * RETRY_SECONDS)
        await name.start_call()
        assert name.sockets[2].ip == first_again


@pytest.mark.parametrize("refusing", [FIRST, SECOND])
@in_virtual_time
async def test_a_refused_connection_is_reported_rather_than_a_missing_route(refusing: str) -> None:
    async def connect(factory, ip: str, port: int) -> None:
        raise ConnectionRefusedError("refused") if ip == refusing else OSError("no route")

    async with name_of(FIRST, SECOND) as name:
        asyncio.get_running_loop().create_connection = connect
        assert str(await (await name.start_call())) == f"{ADDRESS}: cannot connect: refused"


@in_virtual_time
async def test_a_race_does_not_keep_waiting_for_silent_machines_after_a_denial() -> None:
    async with name_of(FIRST, SECOND) as name:
        result = await name.start_call()
        name.sockets[1].receive(pack_hello(DENIED, b"no"))
        assert await result == reject(Code.DENIED, "no")
        await asyncio.sleep(0.01)
        assert name.sockets[0].closed


def test_a_loser_leaves_no_timer_although_its_transport_never_reports_the_close(caplog) -> None:
    """With uvloop, this happens to an attempt that is cancelled at the moment when it succeeds."""

    async def scenario() -> None:
        async with name_of(FIRST, SECOND) as name:
            await name.start_call()
            name.sockets[1].abort = lambda: None
            name.sockets[0].welcome()
            await asyncio.sleep(0.01)
        await asyncio.sleep(60.0)

    run(scenario())
    assert not caplog.messages


@in_virtual_time
async def test_a_denial_does_not_bring_back_an_address_that_has_left_the_name() -> None:
    async with name_of(FIRST, SECOND, login=Login("app", "wrong")) as name:
        await name.start_call()
        name.ips = [SECOND, THIRD]
        name.dialer.candidates(ADDRESS)
        await asyncio.sleep(2 * LOOKUP_DELAY)
        name.sockets[0].receive(pack_hello(DENIED, b"no"))
        await asyncio.sleep(LOOKUP_DELAY / 2)
        assert {candidate.ip for candidate in name.dialer.candidates(ADDRESS)} == {SECOND, THIRD}


@in_virtual_time
async def test_a_name_is_looked_up_again_at_a_limited_rate_and_not_after_the_close() -> None:
    async with name_of(FIRST) as name:
        connection = Connection(ADDRESS, lambda: "c", lambda: None)
        connection.rtt()
        await asyncio.sleep(0.1)
        for _ in range(15):
            assert not connection.candidates()
            await asyncio.sleep(LOOKUP_SECONDS / 10)
        assert name.lookups == 3
        await connection.close()
        connection.candidates()
        await asyncio.sleep(LOOKUP_SECONDS)
        assert name.lookups == 3


@in_virtual_time
async def test_neither_an_ip_address_nor_a_name_in_its_first_lookup_is_looked_up_again() -> None:
    async with name_of(FIRST) as name:
        for address in (ADDRESS, f"{FIRST}:1"):
            name.dialer.rtt(address)
        name.dialer.candidates(ADDRESS)
        await asyncio.sleep(0.1)
        name.dialer.candidates(f"{FIRST}:1")
        await asyncio.sleep(0.1)
        assert name.lookups == 2


# ---- A name with one address


@in_virtual_time
async def test_the_time_to_connect_serves_as_the_rtt_until_the_welcome() -> None:
    async with name_of(FIRST) as name:
        name.connect_seconds = 0.1
        await name.start_call()
        assert name.dialer.rtt(ADDRESS) == pytest.approx(LOOKUP_DELAY + 0.1)


@in_virtual_time
async def test_a_slow_attempt_is_closed_unused_if_a_later_one_has_connected() -> None:
    async with name_of(FIRST) as name:
        name.connect_seconds = CONNECT_SECONDS + 0.5
        assert isinstance(await (await name.start_call()), Unreachable)
        await asyncio.sleep(2 * RETRY_SECONDS)
        name.connect_seconds = 0.0
        await name.start_call()
        await asyncio.sleep(0.5)
        fast, slow = name.sockets
        assert slow.closed and not slow.written and not fast.closed


@in_virtual_time
async def test_the_next_stream_waits_longer_for_a_server_that_had_stopped_replying() -> None:
    async with name_of(FIRST) as name:
        waits = []
        for _ in range(2):
            began, result = now(), await name.start_call()
            name.sockets[-1].welcome()
            assert "stopped replying" in str(await result)
            waits.append(now() - began)
            await asyncio.sleep(2 * RETRY_SECONDS)
        assert waits[1] > waits[0] + 0.1


@pytest.mark.parametrize(
    ("error", "uses_tls", "failure", "reason"),
    [
        (ConnectionRefusedError(errno.ECONNREFUSED, "refused"), True, Unreachable, "refused"),
        (gaierror(-2, "unknown name"), False, Unreachable, "unknown name"),
        (OSError(errno.EMFILE, "too many"), False, Unreachable, f"[Errno {errno.EMFILE}] too many"),
        (ConnectionResetError(), False, Unreachable, "the other end closed the connection"),
        (ConnectionResetError(errno.ECONNRESET, "reset"), True, HandshakeFailed, "reset"),
        (ssl.SSLError(1, "wrong version"), True, HandshakeFailed, "wrong version"),
    ],
)
@in_virtual_time
async def test_only_a_failure_of_tls_counts_as_a_failed_handshake(error, uses_tls, failure, reason) -> None:
    async def connect(*arguments, **options) -> None:
        raise error

    asyncio.get_running_loop().create_connection = connect
    connection = Connection(f"{FIRST}:1", lambda: "c", lambda: None, object if uses_tls else None)
    with pytest.raises(Unreachable) as raised:
        await connection.call("echo", b"", 1.0)
    await connection.close()
    assert (raised.type, str(raised.value)) == (failure, f"{FIRST}:1: cannot connect: {reason}")


# ---- A founding id that is learned while streams exist


async def with_stream_to_founding(name: Name, address: str, founding: int) -> Socket:
    name.dialer.rtt(address)
    await asyncio.sleep(0.1)
    name.sockets[-1].welcome(founding)
    return name.sockets[-1]


@in_virtual_time
async def test_adopting_a_founding_closes_only_the_streams_to_other_foundings() -> None:
    async with name_of(FIRST) as name:
        own, foreign, released, broken = [
            await with_stream_to_founding(name, f"nodes.invalid:{port}", founding)
            for port, founding in enumerate((1, 2, 0, 2), start=1)
        ]
        broken.abort()
        for port in (9, 3):  # The first was never called, and the second reports no founding.
            name.dialer.adopt_founding(f"nodes.invalid:{port}")
        assert not name.dialer.founding.value and not foreign.closed
        name.dialer.adopt_founding(ADDRESS)
        assert [each.closed for each in (own, foreign, released)] == [False, True, False]


@pytest.mark.parametrize(("founding", "is_used"), [(1, True), (2, False)])
@in_virtual_time
async def test_a_handshake_that_overlaps_the_adoption_is_judged_by_its_own_welcome(founding, is_used) -> None:
    async with name_of(FIRST) as name:
        (await with_stream_to_founding(name, ADDRESS, 2)).abort()
        await with_stream_to_founding(name, "nodes.invalid:2", 1)
        await name.start_call()
        name.dialer.adopt_founding("nodes.invalid:2")
        socket = name.sockets[-1]
        assert not socket.closed
        socket.welcome(founding)
        assert socket.has_call == is_used and socket.closed != is_used


@in_virtual_time
async def test_a_connection_without_a_founding_id_takes_no_stream_for_foreign() -> None:
    async with name_of(FIRST) as name:
        connection = Connection(ADDRESS, lambda: "c", lambda: None)
        connection.keep_open()
        await asyncio.sleep(0.1)
        name.sockets[0].welcome(founding=2)
        connection.drop_foreign_stream()
        assert not name.sockets[0].closed
        await connection.close()
