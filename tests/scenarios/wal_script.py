"""The commands of the WAL scenarios. They drive one production `Wal` on the simulator's disk.

An entry is written and shown as index@term:command. The disk distinguishes the page cache, which survives
`kill`, from the medium, which also survives `lose_power`.
"""

import asyncio
import re
from random import Random

from shardkv.raft import wal
from shardkv.raft.errors import CorruptLog
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState
from tests.scenarios.raft_script import show_entry
from tests.sim.environment.disk import SimDisk

BACKGROUND_SECONDS = 0.1  # The WAL's background tasks end within this virtual time.


def parse_entry(word):
    index, term, command = re.fullmatch(r"(\d+)@(\d+):(\w+)", word).groups()
    return Entry(int(index), int(term), EntryKind.COMMAND, command.encode())


def show_hard_state(term, voted_for):
    return f"term={term} vote={voted_for or 'none'}"


def show_records(records):
    shown, offset = [], 0
    while offset < len(records):
        match records[offset]:
            case wal.RECORD_HARD_STATE:
                _, term, voted_for = wal.HARD_STATE.unpack_from(records, offset)
                shown.append(show_hard_state(term, voted_for))
                offset += wal.HARD_STATE.size
            case wal.RECORD_BASE:
                _, index, term = wal.BASE.unpack_from(records, offset)
                shown.append(f"base={index}@{term}")
                offset += wal.BASE.size
            case _:
                _, index, term, _, _, length = wal.ENTRY.unpack_from(records, offset)
                start = offset + wal.ENTRY.size
                offset = start + length
                shown.append(f"{index}@{term}:{records[start:offset].decode()}")
    return " ".join(shown)


def batches_of(segment):
    """Yield the number, the records and the end offset of each whole batch, without verifying checksums."""
    offset = wal.SEGMENT_HEADER.size
    while offset + wal.BATCH_HEADER.size <= len(segment):
        _, number, length, _ = wal.BATCH_HEADER.unpack_from(segment, offset)
        start = offset + wal.BATCH_HEADER.size
        offset = start + length
        if offset <= len(segment):
            yield number, segment[start:offset], offset


class WalScript:
    def __init__(self):
        self.output = []
        self._disk = SimDisk(Random(0))
        self._wal = None
        self._unfinished_append = None

    def _segments(self):
        return {name: data for name, data in sorted(self._disk.files.items()) if name.startswith("wal-")}

    # ---- The process

    async def start(self):
        """Start the process, and show the log that it recovers."""
        try:
            self._wal, log = await wal.open_wal(self._disk.open(), Random(self._disk.generation))
        except CorruptLog as error:
            self.output.append(f"CorruptLog at byte {error.offset}: {error.reason}")
            return
        if log.torn_bytes:
            self.output.append(f"cut off a torn write of {log.torn_bytes} bytes")
        hard_state = show_hard_state(log.hard_state.term, log.hard_state.voted_for)
        entries = " ".join(map(show_entry, log.entries))
        self.output.append(f"recovered {hard_state} base={log.base_index}@{log.base_term} [{entries}]")

    def kill(self):
        """Kill the process. The page cache keeps what it has written."""
        self._crash(power=False)

    def lose_power(self):
        """Cut the power. Only a part of each unsynced write reaches the medium."""
        self._disk.rng = Random(0)  # The length of that part must not depend on earlier commands.
        self._crash(power=True)

    def _crash(self, power):
        self._disk.crash(power)
        self._disk.faults.hang = False
        self._wal.close()
        if self._unfinished_append is not None:
            self._unfinished_append.cancel()

    # ---- Writing

    async def vote(self, term, voted_for):
        await self._wal.append(HardState(term, voted_for), [])
        await asyncio.sleep(BACKGROUND_SECONDS)

    async def append(self, *entries):
        await self._wal.append(None, [parse_entry(word) for word in entries])
        await asyncio.sleep(BACKGROUND_SECONDS)

    async def begin_append(self, *entries):
        """Write a batch whose sync never returns. The next crash ends it."""
        self._disk.faults.hang = True
        self._unfinished_append = asyncio.ensure_future(self.append(*entries))
        await asyncio.sleep(BACKGROUND_SECONDS)

    async def set_base(self, index, term):
        """Report that the state machine is durable up to this entry."""
        await self._wal.set_base(index, term)
        await asyncio.sleep(BACKGROUND_SECONDS)

    # ---- The disk

    def corrupt(self, number):
        """Flip one bit in the last byte of a batch. If that is a letter, it changes its case."""
        for name, segment in self._segments().items():
            for found, _, end in batches_of(segment):
                if found == number:
                    self._disk.flip(name, end - 1, 0x20)

    def files(self):
        """Show the segments as a process would read them now."""
        for name, segment in self._segments().items():
            self.output.append(name)
            synced_bytes, end = len(self._disk.kept[name]), 0
            for number, records, end in batches_of(segment):
                remark = "  (only in the page cache)" if end > synced_bytes else ""
                self.output.append(f"  batch {number}: {show_records(records)}{remark}")
            used_bytes = len(segment.rstrip(b"\0"))  # Recovery does not count trailing zeros either.
            if end < used_bytes:
                self.output.append(f"  {used_bytes - end} bytes of an incomplete batch")
