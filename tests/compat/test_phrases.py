"""The phrases that released clients and servers parse. Rewording one breaks a cluster of mixed versions."""

from pathlib import Path

import pytest

from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler.queries.visibility import QUOTED_KEY
from shardkv.shardctrler.shard_map import quote_key
from shardkv.wire import calls, upgrades
from shardkv.wire.calls import Code, Reason, Rejection
from shardkv.wire.kv import frames
from shardkv.wire.rpc import handshake
from shardkv_ops.planning.corrupt_logs import (
    find_corrupt_logs,
    history_record,
)

ROOT = Path(__file__).parents[2]

CONSTANTS = [
    (calls.busy_text("text", 0.0121), "text; come back in 13 ms"),
    (handshake._other_cluster("c", 1, 2).partition("'")[0], "this server belongs to cluster "),
    (calls.OVERLOADED, "overloaded: "),
    (calls.NOT_A_CONTROLLER, "this process is a replica of a group, not a controller"),
    (calls.DATA_IS_LOST, "an admin has told the controllers that the data of this group is lost"),
    (calls.USERS_NOT_LOADED, "this server has not received the users from the controllers yet: try again"),
    (
        calls.NOT_CONFIRMED,
        "this server is still asking the controllers whether its group is in the cluster: try again",
    ),
    (calls.NEW_LEADER, "the controllers have a new leader, which waits for the nodes' heartbeats"),
    (
        calls.ASSERTION_REJECTED,
        "a call of a user who has only a certificate cannot be forwarded, because the other replica runs an "
        "older version, or this one's certificate is not valid for every process: finish the upgrade, or send "
        "a token",
    ),
    (calls.CHANGE_MUST_WAIT, "the change must wait, because "),
    (calls.REJECTS_LOGIN, "rejects the login"),
    (upgrades.UPGRADE_FIRST, "upgrade all servers first"),
    (
        calls.WRONG_LOGIN,
        "unknown user or wrong token: check both, or ask an admin for a new token (`shardkv admin user token`)",
    ),
]

# Phrases that a server builds in place, by the package that sends them.
INLINE = [
    ("shardkv/server", '"a group has no call '),
    ("shardkv/server", '"malformed request: '),
    ("shardkv/server", '"overloaded: writes wait '),
    ("shardkv/server", '"overloaded: the '),
    ("shardkv/server", "is another group now"),
    ("shardkv/server", "does not answer"),
    ("shardkv/server", "have no space"),
    ("shardctrler", '"the controllers have no call '),
]


@pytest.mark.parametrize(("ours", "released"), CONSTANTS)
def test_a_parsed_phrase_keeps_its_wording(ours: str, released: str) -> None:
    assert ours == released


@pytest.mark.parametrize(("package", "phrase"), INLINE)
def test_servers_still_send_a_parsed_phrase(package: str, phrase: str) -> None:
    assert any(phrase in path.read_text() for path in (ROOT / package).rglob("*.py"))


def test_an_unknown_frame_version_is_reported_in_the_released_wording() -> None:
    with pytest.raises(
        frames.MalformedFrame, match=r"^the frame has version 99, but this server reads 2 to \d+$"
    ):
        frames.read_header(frames.MAGIC + bytes([99]))


def test_keys_in_balancer_messages_are_quoted_so_that_they_can_be_hidden() -> None:
    assert quote_key(b"user/1") == "'user/1'"
    assert QUOTED_KEY.findall(f"split at {quote_key(b'user/1')} now") == ["'user/1'"]


def test_a_corrupt_log_is_recognised_in_the_released_wording() -> None:
    """The planner's history stores only text."""
    finding = "wal-1.log: corrupt at byte 7: a bad batch"
    corruption = nodes_pb2.LogCorruption(file="wal-1.log", reason="corrupt at byte 7: a bad batch")
    stored = nodes_pb2.NodeEvent(reason=f"replica 13 of group 1 at a:1 has a corrupt log: {finding}")
    (found,) = find_corrupt_logs(nodes_pb2.NodeList(), [stored])
    assert (found.gid, found.address, found.file) == (1, "a:1", "wal-1.log")
    member = nodes_pb2.MemberReport(replica=13, address="a:1")
    assert history_record(1, member, corruption) == stored.reason


RELEASED_REJECTIONS = [
    (Code.BUSY, "overloaded: writes wait 2 s at this replica; come back in 250 ms", Reason.OVERLOADED, 0.25),
    (Code.BUSY, "user app has used up its quota; come back in 3000 ms", Reason.OTHER, 3.0),
    (Code.BUSY, "200 bytes are uncommitted", Reason.OTHER, 0.0),
    (Code.BAD_REQUEST, calls.NOT_A_CONTROLLER, Reason.NOT_A_CONTROLLER, 0.0),
    (Code.BAD_REQUEST, f"{calls.DATA_IS_LOST}, and other groups have its shards", Reason.DATA_IS_LOST, 0.0),
    (Code.DENIED, calls.WRONG_LOGIN, Reason.WRONG_LOGIN, 0.0),
    (Code.DENIED, f"refused: {calls.USERS_NOT_LOADED}", Reason.USERS_NOT_LOADED, 0.0),
    (Code.DENIED, calls.ASSERTION_REJECTED, Reason.ASSERTION_REJECTED, 0.0),
    (Code.BUSY, calls.NEW_LEADER, Reason.NEW_LEADER, 0.0),
    (Code.RETRY, calls.USERS_NOT_LOADED, Reason.USERS_NOT_LOADED, 0.0),
]


@pytest.mark.parametrize(("code", "text", "reason", "retry_after"), RELEASED_REJECTIONS)
def test_a_rejection_from_a_released_server_is_classified(
    code: Code, text: str, reason: Reason, retry_after: float
) -> None:
    assert Rejection.parse(code, text) == Rejection(text, reason, retry_after)


@pytest.mark.parametrize("code", Code)
@pytest.mark.parametrize("name", [text for _, text, _, _ in RELEASED_REJECTIONS])
def test_a_phrase_inside_a_name_does_not_classify_a_rejection(code: Code, name: str) -> None:
    text = f"user {name} has used up its quota"
    assert Rejection.parse(code, text) == Rejection(text)
