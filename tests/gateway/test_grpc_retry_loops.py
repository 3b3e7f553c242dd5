"""The clerk and the gRPC executor each have a retry loop. Both get every reply that a group can give."""

from random import Random
from types import SimpleNamespace

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import OutcomeUnknown, ShardKVError
from shardkv.gateway.errors import ErrorCode
from shardkv.gateway.executor import Call, CallExecutor, KeyOperation, WriteIdentity
from shardkv.gateway.forwarding import Forwarder
from shardkv.gateway.principal import Principal
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import FIRST_BUSY, PUT, Limits, Status
from tests.client.one_group import NOW_MS, OneGroup
from tests.doubles import replica_double
from tests.sim.loop import run

DONE, RETRIED, FAILED, UNKNOWN = "done", "retried", "failed without an effect", "failed with an unknown outcome"
FUTURE_STATUS = max(Status) + 1

# What a loop does if the first attempt at a write gets this reply.
STATUSES = {
    Status.OK: DONE,
    Status.NOT_FOUND: DONE,
    Status.CAS_FAILED: DONE,
    Status.SESSION_EXPIRED: RETRIED,
    Status.WRONG_SHARD: RETRIED,
    Status.VALUE_TOO_LARGE: FAILED,
    Status.BAD_OPERATION: FAILED,
    Status.LOCKED: RETRIED,
    Status.ABANDONED: RETRIED,
    Status.NOT_A_NUMBER: FAILED,
    Status.OVERFLOW: FAILED,
    Status.KEY_SIZE: FAILED,
    Status.VALUE_SIZE: FAILED,
    Status.DENIED: FAILED,
    Status.OUT_OF_SPACE: FAILED,
    Status.NOT_ANSWERED: RETRIED,
    Status.RESTORING: FAILED,
    Status.SCATTERED: RETRIED,
    Status.NOT_YET: RETRIED,
    Status.NO_VERSIONS: FAILED,
    Status.CONTENDED: FAILED,
    Status.IDENTITY_REUSED: FAILED,
    FUTURE_STATUS: UNKNOWN,
    FIRST_BUSY: RETRIED,
}
CODES = {
    Code.NOT_LEADER: RETRIED,
    Code.BUSY: RETRIED,
    Code.RETRY: RETRIED,
    Code.BAD_REQUEST: FAILED,
    Code.STOPPED: RETRIED,
    Code.OUT_OF_SPACE: FAILED,
    Code.DENIED: FAILED,
}
# The statuses at which the executor differs.
EXECUTOR_STATUSES = {
    Status.SCATTERED: FAILED,  # `gateway/transactions.py` continues with two-phase commit.
    Status.ABANDONED: FAILED,  # A clerk takes a new number, but here the number belongs to the caller.
}


class ScriptedGroup(OneGroup):
    """Gives these replies to the first writes, and executes the later ones."""

    def __init__(self, replies: list[bytes]) -> None:
        super().__init__()
        self._replies, self.writes = replies, 0

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        self.writes += method == "kv.write"
        if method == "kv.write" and self.writes <= len(self._replies):
            return self._replies[self.writes - 1]
        return await super().call(address, method, payload, timeout)

    def outcome_of_success(self) -> str:
        return RETRIED if self.writes > len(self._replies) else DONE


async def by_clerk(group: ScriptedGroup) -> str:
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(0)) as clerk:
        try:
            await clerk.atomic().put(b"k", b"v").commit()
        except ShardKVError as error:
            return UNKNOWN if isinstance(error, OutcomeUnknown) else FAILED
        return group.outcome_of_success()


async def by_executor(group: ScriptedGroup, identity: WriteIdentity | None = None) -> str:
    """The executor runs at a replica of another group."""
    machine = SimpleNamespace(gid=9, served_descriptor=lambda key: None)
    replica = replica_double()
    server = SimpleNamespace(machine=machine, replica=replica, now_ms=lambda: NOW_MS)
    forwarder, put = Forwarder(["c:1"], lambda _: group, Random(0)), KeyOperation(PUT, b"k", b"v")
    executor = CallExecutor(server, forwarder, Limits(), Random(0), lambda: True)
    await executor.write(Call.begin(Principal(), 10), [put], identity)
    await forwarder.close()
    if put.error is None:
        return group.outcome_of_success()
    return UNKNOWN if put.error.code is ErrorCode.UNKNOWN else FAILED


def with_status(status: int) -> bytes:
    return ok_reply(frames.pack_reply(NOW_MS, [frames.pack_results(bytes([status]), None)]))


def outcomes(*replies: bytes) -> tuple[str, str]:
    return run(by_clerk(ScriptedGroup([*replies]))), run(by_executor(ScriptedGroup([*replies])))


def test_the_expected_outcomes_cover_every_status_and_code() -> None:
    assert set(Status) <= set(STATUSES) and set(Code) == {Code.OK, *CODES}


@pytest.mark.parametrize("status", STATUSES)
def test_both_loops_treat_a_status_alike(status: int) -> None:
    expected = STATUSES[status]
    assert outcomes(with_status(status)) == (expected, EXECUTOR_STATUSES.get(status, expected))


@pytest.mark.parametrize("code", CODES)
def test_both_loops_treat_the_rejection_of_a_frame_alike(code: Code) -> None:
    assert outcomes(reject(code, "")) == (CODES[code], CODES[code])


@pytest.mark.parametrize("code", [code for code in CODES if CODES[code] == RETRIED])
def test_both_loops_remember_which_attempts_may_have_been_applied(code: Code) -> None:
    after_unrecorded = UNKNOWN if code in (Code.RETRY, Code.STOPPED) else FAILED
    assert outcomes(reject(code, ""), with_status(Status.OUT_OF_SPACE)) == (after_unrecorded, after_unrecorded)
    assert outcomes(reject(code, ""), with_status(Status.OVERFLOW)) == (FAILED, FAILED)


def test_a_later_attempt_that_was_not_applied_does_not_clear_the_doubt_about_an_earlier_one() -> None:
    replies = reject(Code.RETRY, ""), reject(Code.NOT_LEADER, ""), with_status(Status.OUT_OF_SPACE)
    assert outcomes(*replies) == (UNKNOWN, UNKNOWN)


def test_an_expired_write_is_not_issued_again_if_its_caller_has_set_its_time() -> None:
    """The group may have forgotten an earlier call, so a newer time could apply the write twice."""
    group = ScriptedGroup([with_status(Status.SESSION_EXPIRED)])
    assert run(by_executor(group, WriteIdentity(b"s" * 16, 1, issued_ms=1))) == FAILED
    assert group.writes == 1
