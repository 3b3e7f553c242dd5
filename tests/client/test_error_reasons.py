"""A clerk's errors carry the reasons that commands and the gateway act on, whatever their texts say."""

import pickle

import pytest

from shardkv import AsyncShardClerk, DeadlineExceeded, PermissionDenied
from shardkv.client.errors import reason_of, with_reason
from shardkv.wire.calls import ASSERTION_REJECTED, CertificateRejected, Code, Reason, Unreachable, reject
from tests.client.one_group import OneGroup
from tests.sim.loop import run


class Failing(OneGroup):
    """A cluster whose controllers work, and whose group gives every call the same reply or error."""

    def __init__(self, failure):
        super().__init__()
        self._failure = failure

    async def call(self, address, method, *call):
        if method.startswith("ctl."):
            return await super().call(address, method, *call)
        if isinstance(self._failure, Exception):
            raise self._failure
        return self._failure


async def get(clerk):
    await clerk.get("key", timeout=1)


async def put(clerk):
    await clerk.put("key", "value", timeout=1)


async def snapshot(clerk):
    async with clerk.snapshot(timeout=1):
        pass


def reason_after(call, failure, expected):
    async def main():
        async with AsyncShardClerk(["c:1"], dialer=Failing(failure)) as clerk:
            with pytest.raises(expected) as failed:
                await call(clerk)
            return reason_of(failed.value)

    return run(main())


@pytest.mark.parametrize("call", [get, put, snapshot])
@pytest.mark.parametrize("was_sent", [False, True])
def test_a_timeout_says_whether_the_group_has_rejected_the_certificate(call, was_sent):
    rejected, down = CertificateRejected("closed", was_sent), Unreachable("closed", was_sent)
    assert reason_after(call, rejected, DeadlineExceeded) is Reason.CERTIFICATE_REJECTED
    assert reason_after(call, down, DeadlineExceeded) is Reason.OTHER


@pytest.mark.parametrize("call", [get, snapshot])
def test_a_denial_says_whether_the_replica_has_rejected_an_assertion(call):
    rejected, denied = reject(Code.DENIED, ASSERTION_REJECTED), reject(Code.DENIED, "not allowed")
    assert reason_after(call, rejected, PermissionDenied) is Reason.ASSERTION_REJECTED
    assert reason_after(call, denied, PermissionDenied) is Reason.OTHER


def test_a_pickled_error_has_no_reason_that_an_earlier_release_would_fail_to_load():
    error = with_reason(DeadlineExceeded("late"), Reason.CERTIFICATE_REJECTED)
    assert pickle.dumps(error) == pickle.dumps(DeadlineExceeded("late"))
    assert reason_of(error) is Reason.CERTIFICATE_REJECTED
