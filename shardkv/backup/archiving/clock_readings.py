"""Compares the wall clock of a group's leader with that of the majority, once in each round of the archiver.

The log alone cannot reveal every wrong clock. So the archiver stores these *readings* in its segments, and
`history/entry_times.py` corrects the leader's entries by them. A restore trusts a reading, so there is none in
case of doubt. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low

from shardkv import shardkv_pb2 as pb
from shardkv.backup.history.entry_times import TOLERANCE_MS
from shardkv.backup.source import ClockReply

# A clock that is read late seems to be ahead. Up to this delay, a correct one still counts as correct.
MAX_DELAY_MS = TOLERANCE_MS // 2


def reading_of(replies: Sequence[ClockReply], replicas: int, own_ms: int) -> pb.ClockReading | None:
    """Evaluate the replies of a group with that many `replicas`. `own_ms` is our clock at the requests."""
    timely = [reply for reply, delay_ms in replies if delay_ms <= MAX_DELAY_MS]
    # Only a majority is sure to know the newest term. A deposed leader's reading would be out of log order.
    if len(timely) <= replicas // 2:
        return None
    term = max(reply.term for reply in timely)
    leader = next((reply for reply in timely if reply.is_leader and reply.term == term), None)
    if leader is None or not leader.clock_ms:
        return None
    clocks = [reply.now_ms for reply in timely]
    # Our machine may be that of a replica, so it votes only if the replicas are too few to outvote one clock.
    if len(clocks) < 3:
        clocks.append(own_ms)
    majority_ms = median_low(clocks)
    agreeing = sum(abs(now_ms - majority_ms) <= TOLERANCE_MS for now_ms in clocks)
    if agreeing <= len(clocks) // 2:
        return None
    return pb.ClockReading(term=term, clock_ms=leader.clock_ms, wall_ms=leader.now_ms, majority_ms=majority_ms)
