"""The flags that the wire format packs into other fields, and the errors for malformed batches."""

from dataclasses import replace

import pytest

from shardkv.raft.protocol.messages import AppendEntries, AppendReply, InstallSnapshot
from shardkv.raft.transport import HEAD, MIN_DELAY_SECONDS, MalformedBatch, decode_batch
from tests.raft.packets import packed, sealed


def round_trip(message):
    _, [envelope] = decode_batch("c", 1, packed(message))
    return envelope.message


@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(0, 0, (), 0, 7, quiescent=True),
        AppendEntries(0, 0, (), 0, 7, skip_reply=True),
        AppendReply(True, 0, 7, quiescent=True),
        AppendReply(True, 1, 7, awaits_commits=True),
    ],
)
def test_a_flag_arrives_and_leaves_the_read_round_unchanged(message):
    assert round_trip(message) == message


def test_a_wish_for_commits_yields_to_a_report_of_low_space():
    low = AppendReply(True, 5, 7, low_on_space=True, is_only_low=True)
    assert round_trip(replace(low, awaits_commits=True)) == low


def test_the_shortest_remembered_delay_arrives():
    reply = round_trip(AppendReply(True, 0, 0, delay=MIN_DELAY_SECONDS, delay_is_remembered=True))
    assert reply.delay_is_remembered
    assert MIN_DELAY_SECONDS <= reply.delay < 2 * MIN_DELAY_SECONDS


def test_the_error_for_a_short_batch_says_how_much_is_missing():
    body = packed(InstallSnapshot(1, 1, 5, 0, b"chunk", 0))[HEAD.size :]
    with pytest.raises(MalformedBatch, match="lacks 2 bytes"):
        decode_batch("c", 1, sealed(body[:-2]))


def test_a_header_is_enough_to_recognize_another_version():
    with pytest.raises(MalformedBatch, match="protocol version 99"):
        decode_batch("c", 1, HEAD.pack(b"SKM", 99, 0))


def test_the_error_for_an_impossible_message_names_its_sender():
    with pytest.raises(MalformedBatch, match=r"^replica 2 at h:1: a previous entry 0 of term 9"):
        round_trip(AppendEntries(0, 9, (), 0, 0))
