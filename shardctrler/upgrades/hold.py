"""The hold, with which an operator postpones the automatic rise of the feature levels.

A hold exists to allow a rollback. So controllers of the previous release must apply it alike, keep it in their
snapshots, and accept it while they lead. That rules out a new command or a new field of the state.

Instead, the hold is stored in the table of client sessions (`wire/sessions.py`). It is a request of the
reserved session `HOLD_SESSION`, and its sequence number is the time at which the hold ends. That is also its
time of issue, so the session cannot expire earlier. The request unpins a shard that never exists, so it changes
nothing, but its reply is recorded with the time of its log entry. The latest reply marks the current hold.

All times are those of the controllers' replicated clock, which one wrong wall clock cannot move.
"""

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.sessions import DEFAULT_TTL_MS, SessionEntry

HOLD_SESSION = b"shardkv:levels:1"  # Like every session, it has 16 bytes.
MAX_HOLD_SECONDS = 365 * 86_400  # This is less than `sessions.MAX_AHEAD_MS`.
NO_SHARD = 0


def hold_request(now_ms: int, seconds: float) -> pb.AdminRequest:
    """The request that replaces any earlier hold. Once it is recorded, it is rejected as `UNKNOWN_SHARD`."""
    end_ms = now_ms + round(1000 * seconds)
    return pb.AdminRequest(
        session=HOLD_SESSION,
        seq=end_ms,
        issued_ms=end_ms,
        # This forgets the holds that ended long ago. The margin covers the error of a client's `now_ms`.
        acked_below=max(0, now_ms - DEFAULT_TTL_MS),
        pin=pb.Pin(shard=NO_SHARD),
    )


def hold_end_ms(session: SessionEntry | None) -> int:
    """When the latest hold ends, given the entry of `HOLD_SESSION`. It is 0 if there is none."""
    replies = session.replies if session is not None else {}
    return max(replies, key=lambda end_ms: pb.AdminReply.FromString(replies[end_ms]).clock_ms, default=0)
