"""Makes the archiver take *readings*, as earlier releases did for a group without the cluster time.

A reading compares the wall clock of a group's leader with that of the majority. A restore of such an archive
corrects the leader's entries by them (`shardkv_addons/backup/history/entry_times.py`), and trusts them. So
there is none in case of doubt.
"""

import asyncio
from statistics import median_low

from shardkv import shardkv_pb2 as pb
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.history.archive import Segment
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.source import read_clocks

# A clock that is read late seems to be ahead. Up to this delay, a correct one still counts as correct.
MAX_DELAY_MS = TOLERANCE_MS // 2


def reading_of(timely: list[pb.LogReply], replicas: int, own_ms: int) -> pb.ClockReading | None:
    """Evaluate the replies of a group with that many `replicas`. `own_ms` is our clock at the requests."""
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


class ArchiverWithReadings(Archiver):
    """Stores the readings of each group in its next segment."""

    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self._readings: dict[int, list[pb.ClockReading]] = {}
        self._gids: dict[tuple[str, ...], int] = {}

    async def _archive(self, member):
        self._gids[member.addresses] = member.name.gid
        return await super()._archive(member)

    async def _read_clocks(self, addresses: tuple[str, ...]) -> int:
        now, own_ms = asyncio.get_running_loop().time, self._wall_ms()
        deadline = now() + MAX_DELAY_MS / 1000
        replies, timely = [], []

        async def read(address: str) -> None:
            found = await read_clocks(self._dialer, [address])
            replies.extend(found)
            timely.extend(found if now() <= deadline else ())

        await asyncio.gather(*map(read, addresses))
        if reading := reading_of(timely, len(addresses), own_ms):
            # A quiet group gets no segments. Its next entries need only the readings on both sides of them.
            gid = self._gids[addresses]
            self._readings[gid] = [*self._readings.get(gid, [])[-1:], reading]
        return median_low([own_ms, *(reply.now_ms for reply in replies)])

    async def _put_segment(self, group, entries) -> None:
        chunk = pb.LogChunk(entries=entries, readings=self._readings.pop(group.gid, []))
        digest, stored = self._store.pack(chunk.SerializeToString())
        segment = Segment(self._cluster, group, entries[0].index, entries[-1].index, digest)
        await self._store.put(segment.name, stored)
