"""Which stream the transport uses for each peer, and whose batches it accepts. All streams are doubles."""

import asyncio
from dataclasses import replace

import pytest

from shardkv.raft.protocol.messages import NO_NODE, AppendReply, Envelope, TimeoutNow
from shardkv.raft.transport import MAX_REPLY_STREAMS, TcpTransport, decode_batch, encode_batch
from shardkv.wire.calls import RAFT_METHOD
from shardkv.wire.security.auth import Caller, Member
from tests.raft.envelopes import HEARTBEAT, THREE
from tests.sim.environment.virtual_time import in_virtual_time

CLOSE_SECONDS = 1.0
QUIESCENT = replace(HEARTBEAT, quiescent=True)


class Stream:
    """An inbound stream that records the batches that are sent on it."""

    def __init__(self, member: Member | None = None) -> None:
        self.caller = Caller(member=member)
        self.is_open = True
        self.batches = []

    def send_message(self, method, payload):
        _, envelopes = decode_batch("c", 1, payload)
        self.batches.append([envelope.message for envelope in envelopes])


class DialledStream(Stream):
    """Stands in for a `Connection`."""

    def __init__(self, address, cluster, on_break, tls, credentials, expected, on_message, founding) -> None:
        super().__init__()
        self.address = address
        self.on_break = on_break
        self.expected = expected
        self.on_message = on_message
        self.is_open = False
        self.logins = 1

    def keep_open(self):
        self.is_open = True

    def log_in_again(self):
        self.logins += 1

    def send_message(self, method, payload, can_wait=False):
        super().send_message(method, payload)
        self.can_wait = can_wait

    async def close(self):
        await asyncio.sleep(CLOSE_SECONDS)
        self.is_open = False


@pytest.fixture(autouse=True)
def dialled(monkeypatch) -> list[DialledStream]:
    """The connections that the transport has made, oldest first."""
    streams = []

    def dial(*arguments):
        streams.append(DialledStream(*arguments))
        return streams[-1]

    monkeypatch.setattr("shardkv.raft.transport.Connection", dial)
    return streams


class RecordingTransport(TcpTransport):
    """The transport of replica 1. It records the senders that it accepts and rejects."""

    def __init__(self, **options) -> None:
        super().__init__("c", 1, THREE[1], THREE, **options)
        self.accepted = []
        self.rejected = []
        self.on_messages = lambda envelopes: self.accepted.extend(each.sender for each in envelopes)
        self.on_rejected = lambda sender, reason: self.rejected.append(sender)

    def send_heartbeats(self, *peers: int) -> None:
        self.send([Envelope(1, peer, 1, HEARTBEAT) for peer in peers])

    def accept_stream(self, sender: int) -> Stream:
        stream = Stream()
        self.on_one_way_rpc(RAFT_METHOD, batch_from(sender), stream)
        return stream


def batch_from(*senders: int, message=HEARTBEAT) -> bytes:
    return encode_batch("c", 1, "elsewhere", [Envelope(sender, 1, 1, message) for sender in senders])


# ---- Members


@pytest.mark.parametrize(
    ("addresses", "is_open"),
    [
        (THREE, [("n2", True), ("n3", True)]),
        (THREE | {4: "n4"}, [("n2", True), ("n3", True), ("n4", True)]),
        (THREE | {3: "moved"}, [("n2", True), ("n3", False), ("moved", True)]),
        (THREE | {3: "n1"}, [("n2", True), ("n3", False)]),
        ({1: "n1", 2: "n2"}, [("n2", True), ("n3", False)]),
    ],
)
@in_virtual_time
async def test_one_connection_is_kept_open_to_each_other_member(dialled, addresses, is_open):
    RecordingTransport().set_peers(addresses, {})
    await asyncio.sleep(2 * CLOSE_SECONDS)
    assert [(stream.address, stream.is_open) for stream in dialled] == is_open


@pytest.mark.parametrize("addresses", [THREE, {}], ids=["members", "removed members"])
@in_virtual_time
async def test_closing_waits_for_all_connections(dialled, addresses):
    transport = RecordingTransport()
    transport.set_peers(addresses, {})
    await transport.close()
    assert [stream.is_open for stream in dialled] == [False, False]


@pytest.mark.parametrize(("login", "expected"), [(None, [None, None]), (object(), [(1, 2), (1, 3)])])
def test_a_replica_with_a_login_checks_who_is_at_each_address(dialled, login, expected):
    RecordingTransport(login=login)
    assert [stream.expected for stream in dialled] == expected


def test_a_new_login_reaches_every_connection(dialled):
    RecordingTransport().log_in_again()
    assert [stream.logins for stream in dialled] == [2, 2]


def test_a_broken_connection_is_reported_with_its_peer(dialled):
    unreachable = []
    RecordingTransport().on_unreachable = unreachable.append
    dialled[1].on_break()
    assert unreachable == [3]


def test_each_member_gets_one_batch_and_an_unknown_replica_none(dialled):
    RecordingTransport().send_heartbeats(2, 9, 3, 2)
    assert [stream.batches for stream in dialled] == [[[HEARTBEAT, HEARTBEAT]], [[HEARTBEAT]]]


@pytest.mark.parametrize(
    ("messages", "can_wait"),
    [
        ([QUIESCENT], True),
        ([AppendReply(True, 0, 0, quiescent=True)], True),
        ([HEARTBEAT], False),
        ([TimeoutNow()], False),
        ([QUIESCENT, TimeoutNow()], False),
    ],
)
def test_only_a_lone_quiescent_heartbeat_or_its_reply_can_wait(dialled, messages, can_wait):
    RecordingTransport().send([Envelope(1, 2, 1, message) for message in messages])
    assert dialled[0].can_wait == can_wait


# ---- Senders that are not in the log


def test_an_unknown_sender_gets_replies_on_its_own_stream_and_is_never_dialled(dialled):
    transport = RecordingTransport()
    stream = transport.accept_stream(9)
    transport.send_heartbeats(9)
    assert stream.batches == [[HEARTBEAT]]
    assert len(dialled) == 2


@in_virtual_time
async def test_a_removed_member_gets_nothing_on_the_streams_that_it_had_dialled():
    transport = RecordingTransport()
    before_joining = transport.accept_stream(4)
    transport.set_peers(THREE | {4: "n4"}, {})
    as_member = transport.accept_stream(4)
    transport.set_peers(THREE, {})
    transport.send_heartbeats(4)
    assert before_joining.batches == as_member.batches == []


def test_the_number_of_open_reply_streams_is_bounded():
    transport = RecordingTransport()

    def gets_reply(sender):
        stream = transport.accept_stream(sender)
        transport.send_heartbeats(sender)
        return bool(stream.batches)

    streams = [transport.accept_stream(100 + n) for n in range(MAX_REPLY_STREAMS - 1)]
    assert gets_reply(8)
    assert not gets_reply(9)
    assert gets_reply(8), "a sender may replace its own stream"
    streams[0].is_open = False
    assert gets_reply(9)


# ---- Accepting batches


@pytest.mark.parametrize(
    ("member", "senders", "is_accepted"),
    [
        (None, [2, 3], True),
        (Member("c", 1, 2), [2], True),
        (Member("c", 1, 2), [2, 2], True),
        (Member("c", 1, 2), [3], False),
        (Member("c", 1, 2), [2, 3], False),
        (Member("c", 7, 2), [2], False),
    ],
)
def test_an_authenticated_replica_may_send_only_in_its_own_name(member, senders, is_accepted):
    transport = RecordingTransport()
    transport.on_one_way_rpc(RAFT_METHOD, batch_from(*senders), Stream(member))
    assert transport.accepted == (senders if is_accepted else [])
    assert transport.rejected == ([] if is_accepted else [NO_NODE])


@pytest.mark.parametrize(("senders", "accepted", "rejected"), [([2, 2], [2, 2], []), ([2, 3], [], [2])])
def test_a_dialled_replica_may_reply_only_in_its_own_name(dialled, senders, accepted, rejected):
    transport = RecordingTransport()
    dialled[0].on_message(batch_from(*senders))
    assert (transport.accepted, transport.rejected) == (accepted, rejected)


@pytest.mark.parametrize(
    ("payload", "sender"),
    [
        pytest.param(b"SKM", NO_NODE, id="short"),
        pytest.param(b"X" + batch_from(2)[1:], NO_NODE, id="wrong magic"),
        pytest.param(batch_from(2).replace(b"elsewhere", b"Elsewhere"), NO_NODE, id="wrong checksum"),
        pytest.param(batch_from(2, message=replace(HEARTBEAT, prev_log_term=9)), 2, id="impossible term"),
    ],
)
def test_a_malformed_batch_is_reported_with_its_sender_if_that_is_known(payload, sender):
    transport = RecordingTransport()
    transport.on_one_way_rpc(RAFT_METHOD, payload, Stream())
    assert (transport.accepted, transport.rejected) == ([], [sender])


def test_a_batch_that_cannot_be_unsealed_is_reported():
    def unseal(payload):
        raise ValueError("another secret has sealed it")

    transport = RecordingTransport(sealing=(bytes, unseal))
    transport.accept_stream(2)
    assert (transport.accepted, transport.rejected) == ([], [NO_NODE])


def test_a_one_way_rpc_of_another_method_is_ignored():
    transport = RecordingTransport()
    transport.on_one_way_rpc("other", batch_from(2), Stream())
    assert (transport.accepted, transport.rejected) == ([], [])


def test_a_batch_can_be_unpacked_without_a_stream():
    assert RecordingTransport().unpack(batch_from(2)) == [Envelope(2, 1, 1, HEARTBEAT)]
