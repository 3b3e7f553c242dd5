"""The defaults of `Dialer`, its wrappers, and the dialers that programs give to a clerk."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.interface import Dialer, ForwardingDialer, as_dialer
from tests.client.one_group import OneGroup
from tests.sim.environment.virtual_time import in_virtual_time

CALL = ("g:1", "kv.read", b"", 1.0)


@in_virtual_time
async def test_a_clerk_needs_only_call_and_close():
    own = SimpleNamespace(call=OneGroup().call, close=mock.AsyncMock(), start_call=None, rtt="unrelated")
    async with AsyncShardClerk(["c:1"], dialer=own) as clerk:
        await clerk.put("key", "value")
        assert await clerk.get("key") == b"value"
    own.close.assert_awaited()


@pytest.mark.parametrize(
    "outcome", [b"reply", Unreachable("no reply", was_sent=True), asyncio.CancelledError()]
)
@in_virtual_time
async def test_a_task_reports_its_outcome_and_a_cancellation_as_a_lost_reply(outcome):
    dialer, results, errors = as_dialer(SimpleNamespace(call=mock.AsyncMock(side_effect=[outcome]))), [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    dialer.start_call(*CALL, results.append)
    await asyncio.sleep(1)
    (result,) = results
    assert not errors
    if isinstance(outcome, asyncio.CancelledError):
        assert isinstance(result, Unreachable) and result.was_sent
    else:
        assert result is outcome


def test_the_tcp_dialer_relies_on_no_default():
    methods = {name for name, member in vars(Dialer).items() if callable(member)}
    assert methods <= vars(TcpDialer).keys()


@in_virtual_time
async def test_a_wrapper_sees_all_calls_and_leaves_the_other_users_of_its_dialer_alone():
    inner = mock.create_autospec(Dialer, instance=True)
    wrapper = ForwardingDialer(inner)
    wrapper.start_call(*CALL, lambda reply: None)
    wrapper.start_bulk_call(*CALL, lambda reply: None)
    wrapper.withdraw_unsent("g:1")
    wrapper.adopt_founding("g:1")
    await wrapper.disconnect_if_idle("g:1")
    await wrapper.close()
    await asyncio.sleep(1)
    assert inner.mock_calls == [mock.call.call(*CALL)] * 2
    for name in ("rtt", "is_connected", "seconds_since_transfer", "candidates"):
        assert getattr(wrapper, name)("g:1") is getattr(inner, name).return_value
    wrapper.confirm_group("g:1", 2)
    inner.confirm_group.assert_called_once_with("g:1", 2)
    assert wrapper.resolver is inner.resolver
