"""The hand-written logs of two groups, with the steps of transactions over both."""

import asyncio

from shardkv.state import commands
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import PREPARE, PUT, SETTLE
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    pack_prepare,
    pack_resolve,
)
from tests.addons.backup.archived_logs import START, Log, made
from tests.addons.backup.in_memory import InMemory

KEYS = (b"a", b"n")  # One key is in group 1, and the other in group 2.
LATER = START + 60_000


class Groups:
    """Two groups whose clocks are ahead by the given times, and a clerk that commits in both."""

    def __init__(self, store: InMemory, ahead_ms: tuple[int, int]) -> None:
        self.logs, self.ahead_ms, self.store = (Log(1), Log(2)), ahead_ms, store
        asyncio.run(made(store, *self.logs))

    def write_operation(
        self, group: int, at_ms: int, number: int, kind: int, value: bytes, acked: int = 0
    ) -> None:
        key = KEYS[group]
        section = frames.pack_section(group + 1, b"c" * 16, acked, bytes([kind]), [number], [key], [value])
        frame = frames.pack_frame(frames.WRITE, 0, START, [section], START, frames.VERSION)
        log = self.logs[group]
        log.now_ms = max(log.now_ms + 1, LATER + at_ms + self.ahead_ms[group]) - 1000  # `write` adds a second.
        log.write(commands.frame(frame, 1 << 20))

    def prepare(self, group: int, at_ms: int, first: int, acked: int = 0) -> None:
        whole = ParticipantList(first, tuple((key, key + b"\0") for key in KEYS))
        share = transactions.pack(Body(writes=((PUT, KEYS[group], b"%d" % first),)))
        value = pack_prepare(Prepare(START, whole, share))
        self.write_operation(group, at_ms, first + group, PREPARE, value, acked)

    def resolve(self, group: int, at_ms: int, first: int, action: ResolveAction) -> None:
        self.write_operation(group, at_ms, first + group, SETTLE, pack_resolve(action, START))

    def archive(self) -> None:
        for log in self.logs:
            asyncio.run(log.archive(self.store, time_ms=LATER + 60_000))
