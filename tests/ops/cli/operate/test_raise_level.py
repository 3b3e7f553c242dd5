"""What `admin raise-level` makes of a leader's reply."""

import asyncio
from unittest import mock

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv_ops.admin.errors import UNREACHABLE
from shardkv_ops.admin.members.levels import raise_levels
from tests.ops.observe.large_cluster import LargeCluster


def raise_group_1(reply):
    """Raise a group whose leader sends these bytes, or whose call raises this error."""
    session = mock.AsyncMock()
    session.overview.return_value = LargeCluster(1, 1).overview()
    session.dialer.call.side_effect = [reply]
    return asyncio.run(raise_levels(session, [1], timeout=1.0))


def test_the_reply_has_the_former_level():
    levels = raise_group_1(b"\x005")
    assert (levels.former, levels.failed) == ({1: 5}, {})


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (b"", "the reply is empty"),
        (b"\xfe", "the reply has the unknown code 254"),
        (b"\x00five", "its reply is not a level"),
        (Unreachable("the connection was reset"), "the connection was reset"),
    ],
)
def test_a_malformed_or_missing_reply_is_a_failure_that_names_its_cause(reply, cause):
    levels = raise_group_1(reply)
    failure = levels.failed[1]
    assert not levels.former and failure.status == UNREACHABLE
    assert str(failure).startswith("group 1 has not confirmed its new level (")
    assert str(failure).endswith(f"{cause}): repeat the command")


@pytest.mark.parametrize("has_rule", [False, True])
def test_the_controllers_are_needed_again_only_to_repeat_a_retention_rule(has_rule):
    overview = LargeCluster(1, 1).overview()
    rule = overview.config.retention = pb.Retention(prefixes=[b"a/"], minutes=5) if has_rule else None
    session = mock.AsyncMock()
    session.overview.return_value = overview
    session.controller.query.return_value = overview.config
    session.dialer.call.return_value = ok_reply(b"5")
    assert asyncio.run(raise_levels(session, [1], timeout=1.0)).former == {1: 5}
    if has_rule:
        session.controller.admin.assert_awaited_once_with(pb.AdminRequest(retain=rule), 1.0)
    else:
        assert not session.controller.mock_calls
