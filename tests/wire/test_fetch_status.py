"""When a status request is repeated, and what its caller learns about a rejection. Time is virtual."""

import asyncio

import pytest

from shardkv.wire.calls import (
    NOT_FOUNDED,
    USERS_NOT_LOADED,
    WRONG_LOGIN,
    Code,
    HandshakeFailed,
    Reason,
    Rejection,
    Unreachable,
    ok_reply,
    reject,
)
from shardkv.wire.rpc.candidates import Candidate, interleaved
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import FIRST_CALL_RTTS, RETRY_SECONDS, StatusRejected, fetch_status, request_status
from tests.sim.loop import run

ADDRESS = "host:1"
STATUS = ok_reply(b'{"term": 7}')
STARTING = reject(Code.RETRY, USERS_NOT_LOADED)
SENT, UNSENT = Unreachable("no reply"), Unreachable("no connection", was_sent=False)


class Process(Dialer):
    """A dialer that gives or raises these replies in turn, each after `seconds`."""

    def __init__(self, *replies: bytes | Exception, seconds: float = 0.0, rtt: float = 0.0, ips=()) -> None:
        self._replies, self._seconds, self._rtt, self._ips = list(replies), seconds, rtt, ips
        self.calls = 0

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        self.calls += 1
        await asyncio.sleep(self._seconds)
        if isinstance(reply := self._replies.pop(0), Exception):
            raise reply
        return reply

    def rtt(self, address: str) -> float:
        return self._rtt

    def candidates(self, address: str) -> list[Candidate]:
        return interleaved(address, self._ips)


def fetch(process: Process, timeout: float = 1.0, address: str = ADDRESS, **results):
    return run(fetch_status(process, address, "kv.status", timeout, **results))


@pytest.mark.parametrize(
    ("failure", "seconds", "needed", "timeout", "is_repeated"),
    [
        pytest.param(UNSENT, 0.0, 0.0, 1.0, False, id="down"),
        pytest.param(UNSENT, 1.0, 0.99, 1.0, False, id="near enough to have replied"),
        pytest.param(UNSENT, 1.0, 1.0, 1.0, True, id="too distant to have replied"),
        pytest.param(SENT, 0.25, 0.0, 1.0, True, id="taken for dead"),
        pytest.param(SENT, 0.99, 0.0, 1.0, False, id="too little time left"),
        pytest.param(SENT, 0.0, 0.0, RETRY_SECONDS, True, id="just enough time left"),
    ],
)
def test_a_distant_or_busy_process_gets_a_second_request(failure, seconds, needed, timeout, is_repeated):
    process = Process(failure, STATUS, seconds=seconds, rtt=needed / FIRST_CALL_RTTS)
    assert (fetch(process, timeout) is not None) == is_repeated


def test_an_unreachable_process_gets_no_third_request():
    process = Process(SENT, SENT, STATUS)
    assert fetch(process) is None and process.calls == 2


@pytest.mark.parametrize(("intervals", "calls"), [(1, 1), (1.5, 2), (3.5, 4)])
def test_a_starting_process_is_polled_until_the_timeout(intervals, calls):
    process, rejections = Process(*[STARTING] * 10), {}
    assert fetch(process, intervals * RETRY_SECONDS, rejections=rejections) is None
    assert process.calls == calls and rejections[ADDRESS].reason is Reason.USERS_NOT_LOADED


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (reject(Code.DENIED, WRONG_LOGIN), Reason.WRONG_LOGIN),
        (HandshakeFailed(f"{ADDRESS}: {WRONG_LOGIN}"), Reason.WRONG_LOGIN),
        (reject(Code.RETRY, f"{NOT_FOUNDED}: run init"), Reason.NOT_FOUNDED),
    ],
    ids=["after the handshake", "in the handshake", "not founded"],
)
def test_a_lasting_rejection_is_reported_at_once(reply, reason):
    rejections = {}
    assert fetch(Process(reply, STATUS), rejections=rejections) is None
    assert rejections[ADDRESS].reason is reason and ADDRESS not in rejections[ADDRESS].text


@pytest.mark.parametrize("reply", [STATUS, reject(Code.STOPPED)], ids=["status", "stopped"])
def test_a_process_that_has_started_no_longer_counts_as_rejecting(reply):
    rejections = {"other:1": Rejection.parse(Code.DENIED, WRONG_LOGIN)}
    status = fetch(Process(STARTING, reply), rejections=rejections)
    assert (status is not None) == (reply == STATUS) and list(rejections) == ["other:1"]


def test_a_malformed_status_counts_as_no_reply():
    assert fetch(Process(ok_reply(b'{"term": "7"}'), STATUS)) is None


@pytest.mark.parametrize(("code", "expected"), [(Code.NOT_LEADER, {ADDRESS: "ctl:1"}), (Code.STOPPED, {})])
def test_only_a_redirect_names_a_controller(code, expected):
    redirects = {}
    assert fetch(Process(reject(code, "ctl:1")), redirects=redirects) is None and redirects == expected
    assert fetch(Process(reject(code, "ctl:1"))) is None


@pytest.mark.parametrize(
    ("address", "ips", "follows_redirects", "waits"),
    [
        (ADDRESS, [], True, True),
        (ADDRESS, ["127.0.0.1", "127.0.0.2"], True, False),
        (Candidate(ADDRESS, "127.0.0.1"), [], True, False),
        (ADDRESS, ["127.0.0.1", "127.0.0.2"], False, True),
    ],
)
def test_a_search_for_the_controllers_waits_only_if_there_is_no_other_machine(
    address, ips, follows_redirects, waits
):
    status = fetch(
        Process(STARTING, STATUS, ips=ips), 1.0, address, redirects={} if follows_redirects else None
    )
    assert (status is not None) == waits


@pytest.mark.parametrize(("wall_ms", "ahead_ms"), [(2000, 1500), (0, 0)])
def test_a_clock_is_compared_with_the_time_of_its_reply_if_it_is_reported(wall_ms, ahead_ms):
    assert fetch(Process(ok_reply(b'{"wall_ms": %d}' % wall_ms), seconds=0.5)).wall_ahead_ms == ahead_ms


@pytest.mark.parametrize(("text", "message"), [("it is stopping", "it is stopping"), ("", "STOPPED")])
def test_a_rejection_is_described_by_its_text_or_else_by_its_code(text, message):
    with pytest.raises(StatusRejected, match=f"^{message}$"):
        run(request_status(Process(reject(Code.STOPPED, text)), ADDRESS, "kv.status", 1.0))
