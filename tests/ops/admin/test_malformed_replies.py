"""A command treats a malformed reply as no reply, so it fails with a message instead of a traceback."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.wire.calls import ok_reply
from shardkv_ops.admin.data.undecided import query_undecided
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.members import leader_transfer, membership
from shardkv_ops.observe.collecting.backup_times import forget_archiver
from tests.doubles.dialling import Scripted
from tests.sim.loop import run

LEADER = "leader:7411"
REASONS = {
    b"": f"{LEADER}: the reply is empty",
    b"\x63text": f"{LEADER}: the reply has the unknown code 99",
}


def session_that_receives(reply):
    """A session with one group, whose leader sends this reply to every call."""
    overview = SimpleNamespace(groups=[1], leader=lambda gid: SimpleNamespace(leader=LEADER))
    return SimpleNamespace(dialer=Scripted(lambda *call: reply), overview=AsyncMock(return_value=overview))


@pytest.mark.parametrize("reply", REASONS)
def test_a_leadership_transfer_fails_and_names_the_leader(reply):
    with pytest.raises(Failed) as failed:
        run(leader_transfer._request_transfer(session_that_receives(reply), 1, LEADER, None, 1.0))
    assert (str(failed.value), failed.value.status) == (REASONS[reply], UNREACHABLE)


@pytest.mark.parametrize("reply", REASONS)
def test_a_malformed_reply_leaves_a_membership_change_unconfirmed(reply):
    is_done, reason = run(membership._request_change(session_that_receives(reply), LEADER, {}, 1.0))
    assert (is_done, reason) == (False, REASONS[reply])


@pytest.mark.parametrize("reply", [*REASONS, ok_reply(b"no JSON")])
def test_a_list_of_transactions_names_the_group_as_unreachable(reply):
    replies, unreachable = run(query_undecided(session_that_receives(reply), "", 1.0))
    assert (replies, unreachable) == ({}, [1])


@pytest.mark.parametrize("reply", REASONS)
def test_forgetting_an_archiver_fails_with_advice(reply):
    controller = SimpleNamespace(addresses=[LEADER], changes=AsyncMock())
    with pytest.raises(ControllerUnavailable, match="no controller has accepted the change"):
        run(forget_archiver(Scripted(lambda *call: reply), controller, 1.0))
