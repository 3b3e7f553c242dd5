"""The wire format of Raft messages (`raft/transport.py`): every message round-trips, and other bytes are
rejected.
"""

from types import SimpleNamespace

import google_crc32c
import pytest

from shardkv.raft.membership.incarnations import ABANDONED
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Envelope,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from shardkv.raft.transport import (
    HEAD,
    MAGIC,
    MalformedBatch,
    TcpTransport,
    decode_batch,
    encode_batch,
)
from shardkv.wire.security.auth import UNAUTHENTICATED_CALLER
from tests.raft.packets import packed, sealed

pytestmark = pytest.mark.versions

# Each field has a distinct value, so that swapped fields are detected.
MESSAGES: tuple[Message, ...] = (
    RequestVote(True, 11, 2, False),
    RequestVote(False, 12, 3, True),
    RequestVoteReply(True, False),
    RequestVoteReply(False, True),
    AppendEntries(1, 1, (), 2, 3),
    AppendEntries(4, 2, (Entry(5, 2, EntryKind.COMMAND, b"a"), Entry(6, 3, EntryKind.NOOP, b"")), 7, 8),
    AppendReply(True, 1, 2, 3, 4, 5, False, True),
    AppendReply(False, 0, 6, 7, 4, 8, True, False),
    AppendReply(True, 1, 2, lease_promised=True),
    AppendReply(True, 1, 2, closed_to_clients=True),
    AppendReply(True, 1, 2, low_on_space=True, is_only_low=True),
    AppendReply(False, 0, 6, 7, 1, 1),
    AppendReply(False, 0, 6, 1, 1, 1),
    InstallSnapshot(1, 2, 30, 4, b"chunk", 6, 7),
    InstallSnapshotReply(1, 2, 3, True, 5),
    ReadIndex(9),
    ReadIndexReply(10, 11),
    TimeoutNow(),
)


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_every_message_round_trips(message: Message) -> None:
    assert decode_batch("c", 1, packed(message)) == ("h:1", [Envelope(2, 1, 5, message, 22, 11)])


def test_many_messages_round_trip_in_order() -> None:
    _, envelopes = decode_batch("c", 1, packed(*MESSAGES))
    assert [envelope.message for envelope in envelopes] == list(MESSAGES)


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_a_truncated_or_overlong_packet_is_rejected(message: Message) -> None:
    body = packed(message)[HEAD.size :]
    assert decode_batch("c", 1, sealed(body))
    for end in range(len(body)):
        with pytest.raises(MalformedBatch):
            decode_batch("c", 1, sealed(body[:end]))
    with pytest.raises(MalformedBatch, match="1 byte after the last of 1 envelope"):
        decode_batch("c", 1, sealed(body + b"\0"))


@pytest.mark.parametrize(("cluster", "group"), [("d", 1), ("c", 2), ("", 1)])
def test_a_packet_for_another_cluster_or_group_is_rejected_by_name(cluster: str, group: int) -> None:
    with pytest.raises(MalformedBatch, match="for group 1 of cluster 'c'"):
        decode_batch(cluster, group, packed(ReadIndex(1)))


def test_an_unknown_message_kind_is_rejected() -> None:
    body = packed(ReadIndex(1))[HEAD.size :]
    kind_at = body.index(b"h:1") + 3
    with pytest.raises(MalformedBatch):
        decode_batch("c", 1, sealed(body[:kind_at] + b"\x63" + body[kind_at + 1 :]))


def test_another_version_is_rejected_by_name() -> None:
    body = packed(ReadIndex(1))[HEAD.size :]
    with pytest.raises(MalformedBatch, match="protocol version 2; this replica uses version 3"):
        decode_batch("c", 1, HEAD.pack(MAGIC, 2, google_crc32c.value(body)) + body)


def test_a_reply_is_addressed_to_the_disk_that_it_names_and_other_messages_to_the_logged_one():
    """So an abandoned replica is notified, whichever disk our log has under its id."""
    batches = []
    stream = SimpleNamespace(
        caller=UNAUTHENTICATED_CALLER,
        is_open=True,
        send_message=lambda method, payload: batches.append(payload),
    )
    transport = TcpTransport("c", 1, "127.0.0.1:1", {})
    transport.set_peers({}, {2: 22})
    transport.unpack(encode_batch("c", 1, "127.0.0.1:2", [Envelope(2, 1, 5, TimeoutNow())]), stream)
    for addressed in (0, ABANDONED):
        transport.send([Envelope(1, 2, 5, RequestVoteReply(True, False), to_incarnation=addressed)])
    assert [decode_batch("c", 1, batch)[1][0].to_incarnation for batch in batches] == [22, ABANDONED]
