"""Tests which messages a replica may send before its write is durable (thesis §3.8)."""

import pytest

from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Envelope,
    HardState,
    InstallSnapshotReply,
    Message,
    ReadIndex,
    RequestVote,
    RequestVoteReply,
    Term,
)
from shardkv.raft.protocol.ready import Outbox, Ready, Write
from tests.raft.protocol.bare import Core


def entry(index: int, term: Term) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, b"x")


def append(prev: tuple[int, Term], *entries: Entry) -> AppendEntries:
    return AppendEntries(*prev, entries, 0, 0)


def sent_at_once(ready: Ready) -> list[Message]:
    return [envelope.message for envelope in ready.messages]


def deferred_by(write: Write | None) -> list[Message]:
    assert write is not None
    return [envelope.message for envelope in write.deferred_messages]


def win_the_pre_vote(raft: Core) -> Ready:
    """Let the replica win its pre-vote. Returns its first `Ready` as a candidate, which is not processed."""
    for _ in range(100):
        raft.tick(0.0)
        ready = raft.ready(0.0)
        if ready.messages:
            break
    question = ready.messages[0]
    assert question.message == RequestVote(
        pre=True, last_log_index=raft.log.last_index, last_log_term=raft.log.last_term
    )
    raft.deliver(question.to, RequestVoteReply(pre=True, granted=True), question.term)
    return raft.ready(0.0)


def test_vote_requests_wait_for_the_write_of_the_term_and_vote() -> None:
    raft = Core(entries=(entry(1, 4),), term=4, voted_for=2)
    raft.deliver(2, append((1, 4), entry(2, 4)), 4)
    write = raft.ready(0.0).write
    assert write is not None
    raft.on_write_durable(write)
    ready = win_the_pre_vote(raft)
    assert sent_at_once(ready) == [], "a real campaign sends nothing before its term is durable"
    assert ready.write is not None and ready.write.hard_state == HardState(5, 1)
    requests = [e for e in ready.write.deferred_messages if isinstance(e.message, RequestVote)]
    assert [(e.to, e.term) for e in requests] == [(2, 5), (3, 5)]
    assert all(e.message == RequestVote(False, 2, 4) for e in requests)


def test_no_replica_leads_one_term_twice() -> None:
    """A candidate that collected votes before storing its own, and then crashed, could win the same term
    again.
    """
    before = Core()
    led = 0
    ready = win_the_pre_vote(before)
    sent = list(ready.messages)  # The write is lost in the crash, so its deferred messages are never sent.
    after = Core()
    while not after.is_leader:
        ready = win_the_pre_vote(after)
        sent += ready.messages
        assert ready.write is not None
        after.on_write_durable(ready.write)
        sent += [promise for promise in ready.write.deferred_messages if promise.to != 1]
        for request in sent:
            assert isinstance(request.message, RequestVote)
            led += 1
            after.deliver(request.to, RequestVoteReply(False, True), request.term)
    assert led == 2, "the votes reply to the campaign that is durable"


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(append((0, 0)), id="a heartbeat's answer"),
        pytest.param(append((9, 7), entry(10, 7)), id="a rejection"),
        pytest.param(RequestVote(False, 0, 0), id="a refused vote"),
    ],
)
@pytest.mark.parametrize("disk_term", [4, 6])
def test_a_replica_sends_nothing_in_a_term_that_is_not_durable(message: Message, disk_term: int) -> None:
    raft = Core(entries=(entry(1, 4),), term=disk_term)
    raft.deliver(2, message, 7)
    ready = raft.ready(0.0)
    assert sent_at_once(ready) == []
    assert ready.write is not None and ready.write.hard_state is not None
    assert ready.write.hard_state.term == 7
    assert len(ready.write.deferred_messages) == 1
    raft.deliver(2, message, 7)
    behind = raft.ready(0.0)
    assert sent_at_once(behind) == [], "the write is in flight, and not durable yet"
    assert len(deferred_by(behind.write)) == 1
    raft.on_write_durable(ready.write)
    raft.deliver(2, message, 7)
    assert len(raft.ready(0.0).messages) == 1, "once the term is durable, messages are sent at once"


def test_a_read_index_request_waits_for_the_term_to_be_durable() -> None:
    raft = Core()
    raft.deliver(2, append((0, 0)), 3)
    raft.read(1, 0.0)
    ready = raft.ready(0.0)
    assert sent_at_once(ready) == []
    assert any(isinstance(message, ReadIndex) for message in deferred_by(ready.write))


def test_pre_votes_wait_for_no_disk() -> None:
    raft = Core(term=4)
    raft.deliver(2, RequestVote(True, 0, 0), 9)
    ready = raft.ready(0.0)
    assert sent_at_once(ready) == [RequestVoteReply(True, True)] and ready.messages[0].term == 9
    assert ready.write is None


def test_a_deferred_message_keeps_the_term_in_which_it_was_created() -> None:
    """An acknowledgement for the old leader, sent with the new term, would confirm entries that were never
    compared.
    """
    raft = Core(term=1)
    raft.deliver(2, append((0, 0), entry(1, 1)), 1)
    raft.deliver(3, append((0, 0)), 2)
    ready = raft.ready(0.0)
    assert ready.write is not None and ready.write.hard_state == HardState(2, 0)
    first = ready.write.deferred_messages[0]
    assert (first.to, first.term, first.message) == (2, 1, AppendReply(True, 1, 0))


def test_a_repeated_vote_waits_behind_the_write_of_the_first() -> None:
    raft = Core()
    raft.deliver(2, RequestVote(False, 0, 0), 1)
    first = raft.ready(0.0).write
    raft.deliver(2, RequestVote(False, 0, 0), 1)
    again = raft.ready(0.0)
    assert sent_at_once(again) == [] and deferred_by(again.write) == [RequestVoteReply(False, True)]
    assert first is not None and first.hard_state == HardState(1, 2)


def test_the_outbox_rejects_sending_a_vote_or_vote_request_early() -> None:
    out = Outbox(1, 5)
    with pytest.raises(AssertionError, match="a granted vote must be durable"):
        out.send(2, 5, RequestVoteReply(pre=False, granted=True))
    with pytest.raises(AssertionError, match="must wait for the disk"):
        out.send_pre_vote(2, 5, RequestVote(False, 0, 0))
    assert out.drain(None, ()).messages == (), "the rejected message was not sent"


def test_a_chunk_reply_waits_for_its_term_and_keeps_it() -> None:
    raft = Core()
    raft.deliver(2, append((0, 0)), 3)
    answer = InstallSnapshotReply(7, 0, 5, False, 1)
    raft.reply_to_chunk(2, 3, answer)
    ready = raft.ready(0.0)
    assert answer not in sent_at_once(ready) and answer in deferred_by(ready.write)
    assert ready.write is not None
    raft.on_write_durable(ready.write)
    raft.deliver(3, append((0, 0)), 4)  # This brings a newer term, which is not durable yet.
    raft.reply_to_chunk(2, 3, answer)
    assert Envelope(1, 2, 3, answer) in raft.ready(0.0).messages


def test_a_vote_in_an_already_durable_term_is_persisted_before_it_is_sent() -> None:
    """The disk has term 3 without a vote. If only the memory had the vote, the replica could vote again after a
    crash.
    """
    raft = Core(term=3)
    raft.deliver(2, RequestVote(False, 0, 0, True), 3)
    write = raft.ready(0.0).write
    assert write is not None
    assert write.hard_state == HardState(3, 2)
    assert deferred_by(write) == [RequestVoteReply(pre=False, granted=True)]
