"""Carries the cluster time (`shardkv/server/cluster_time/`) in the frames of two-phase commit. Pure.

A participant's reply has the time of its log, and the coordinator sends the latest such time with each request.
So a commit is never dated before a vote, nor a participant forgotten before another has the decision.

A request has the time in its header, in place of the configuration number, which no server reads. The field has
only 32 bits, so it gets a flag and the time's low bits, and the receiver takes the nearest time that has them.
Only a request with the flag gets the time in its reply, as an extra last section.
"""

from shardkv.wire.kv.frames import REPLY, SectionReply, SectionStatus, pack_section_rejection

HAS_TIME = 1 << 31
_PERIOD_MS = 1 << 31  # The low bits repeat after 24 days.
# A sender omits a time that it has had for this long. All groups have passed it, and its bits would mislead.
MAX_AGE_SECONDS = 86_400.0


def pack_seen_time(time_ms: int) -> int:
    """The header's field for the latest time that the sender has seen, which is 0 if it has seen none."""
    if not time_ms:
        return HAS_TIME
    return HAS_TIME | (time_ms % _PERIOD_MS or 1)  # A time that is 1 ms too late does no harm.


def unpack_seen_time(field: int, now_ms: int) -> int:
    """The time in a field that has the flag, or 0 for none. `now_ms` must be within 12 days of it."""
    low_bits = field - HAS_TIME
    if not low_bits:
        return 0
    earliest_ms = now_ms - _PERIOD_MS // 2
    return earliest_ms + (low_bits - earliest_ms) % _PERIOD_MS


def with_log_time(reply: bytes, time_ms: int) -> bytes:
    """Add the time of the group's log to the reply to a frame."""
    clock_ms, sections = REPLY.unpack_from(reply)
    time_section = pack_section_rejection(SectionStatus.LOG_TIME, gid=time_ms)
    return b"".join((REPLY.pack(clock_ms, sections + 1), reply[REPLY.size :], time_section))


def pop_log_time(replies: list[SectionReply]) -> int:
    """Remove the section that `with_log_time` has added, and return its time. Returns 0 if there is none."""
    return replies.pop().gid if replies and replies[-1].status is SectionStatus.LOG_TIME else 0
