"""A caller that gives up just before it gets an error is no error of the server."""

import asyncio
from unittest import mock

import grpc.aio
import pytest

from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.interceptor import _abort_with


def fail_a_call(result_of_abort):
    context = mock.Mock(abort=mock.AsyncMock(side_effect=result_of_abort), invocation_metadata=tuple)
    error = CallFailed(ErrorCode.NOT_REACHABLE, "no quorum replied before the deadline")
    asyncio.run(_abort_with(context, "/shardkv.shardkv.KV/Get", error))
    return context


def test_a_status_that_cannot_be_sent_ends_the_call_quietly(caplog):
    fail_a_call(grpc.aio.InternalError).abort.assert_awaited_once()
    assert not caplog.records


def test_the_exception_that_follows_a_sent_status_reaches_grpc():
    with pytest.raises(grpc.aio.AbortError):
        fail_a_call(grpc.aio.AbortError)
