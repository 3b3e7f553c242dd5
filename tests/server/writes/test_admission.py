"""`Admission` on single frames, and the statuses that are read from a reply."""

from shardkv.server.writes.admission import Admission
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import ABANDON, DELETE, FIRST_BUSY, SETTLE, WRITE, Limits, SectionStatus, Status


def test_a_full_group_tells_clerks_to_repeat_the_operations_that_they_must_not_give_up():
    kinds = bytes([ABANDON, SETTLE, DELETE])
    section = frames.pack_section(1, b"s" * 16, 1, kinds, [1, 2, 3], [b"a", b"b", b"c"], [b""] * 3)
    frame = frames.pack_frame(WRITE, 0, 1, [section], version=frames.VERSION)
    header = frames.check_frame(frame, WRITE, Limits())
    admission = Admission(frame, header, Limits(), has_space=False, is_full=True)
    assert admission.frame is None
    ((abandon, settle, delete),) = frames.reply_statuses(admission.reply(0, None, lambda shard: None))
    assert min(abandon, settle) >= FIRST_BUSY and delete == Status.OUT_OF_SPACE


def test_the_statuses_after_a_redirect_are_found_behind_its_addresses():
    redirect = frames.pack_section_rejection(SectionStatus.WRONG_GROUP, 2, ["a:1", "b:2"])
    statuses = bytes([Status.LOCKED, Status.OK])
    reply = frames.pack_reply(0, [redirect, frames.pack_results(statuses, [b"", b"value"]), redirect])
    assert list(frames.reply_statuses(reply)) == [b"", statuses, b""]
