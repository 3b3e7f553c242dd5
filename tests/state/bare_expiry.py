"""An `Expiry` without a state machine, so that a test controls its shards, its locks and its time."""

from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.state import layout
from shardkv.state.expiry import MAX_TICK_MS, ROUNDING_MS, Expiry
from shardkv.state.ownership import Ownership, ShardDescriptor, State
from shardkv.state.values import ValueBatch
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.sessions import DEFAULT_TTL_MS, SessionClock
from tests.sim.environment.disk import SimDisk


class RecordingEngine(MemoryEngine):
    """An engine that records its batched reads, its scans for keys, and its range tombstones."""

    def __init__(self):
        super().__init__(SimDisk(Random(1)).open())
        self.clear_records()

    def clear_records(self):
        self.reads = []  # The keys of each batched read.
        self.scans = []
        self.range_tombstones = []

    def multi_get(self, keys):
        self.reads.append(list(keys))
        return super().multi_get(keys)

    def keys(self, start, end, in_pieces=False):
        self.scans.append((start, end))
        return super().keys(start, end, in_pieces)

    def write(self, deleted, changes, applied):
        self.range_tombstones += deleted
        super().write(deleted, changes, applied)


class BareExpiry:
    """The keys and TTLs of three shards, which are split at "h" and "p"."""

    def __init__(self, level=LEVEL):
        self.level = level
        self.engine = RecordingEngine()
        self.clock = SessionClock(DEFAULT_TTL_MS)
        self.left = ShardDescriptor(1, State.SERVING, end=b"h")
        self.middle = ShardDescriptor(2, State.SERVING, start=b"h", end=b"p")
        self.right = ShardDescriptor(3, State.SERVING, start=b"p")
        self.ownership = Ownership(1, descriptors={1: self.left, 2: self.middle, 3: self.right})
        self.locked = set()  # The keys that transactions have locked.
        self.restart()

    def restart(self):
        self.batch = ValueBatch(self.engine, self.clock)
        self.expiry = Expiry(self.ownership, self.batch)
        self.expiry.level = self.level
        self.expiry.begin_entry(0)

    def commit(self):
        self.batch.commit(self.engine.applied)

    def served_descriptor(self, key):
        descriptors = self.ownership.descriptors.values()
        return next((each for each in descriptors if each.serves and each.contains(key)), None)

    def put(self, key, due_ms, token=0):
        """Write a key that is due at this count. With a fencing token, it is held as a lock."""
        slack_ms = MAX_TICK_MS if token else ROUNDING_MS
        ttl_ms = due_ms - self.expiry.counted_ms - slack_ms
        self.batch.write([key], [b"1"])
        self.expiry.set(self.served_descriptor(key), [key], [ttl_ms], [token])
        self.commit()

    def tick(self, at_ms, max_keys=100):
        """Advance the count to `at_ms`, and apply one tick. Returns whether more keys may be due."""
        for _ in range(self.expiry.counted_ms, at_ms, MAX_TICK_MS):
            self.expiry.begin_entry(at_ms - self.expiry.counted_ms)
        tick = pb.Tick(most_keys=max_keys)
        has_more = self.expiry.tick(tick, self.served_descriptor, lambda _, keys: self.locked & set(keys))
        self.commit()
        return has_more

    def stored_keys(self):
        return [key for key, _ in self.batch.pairs(b"", b"")]

    def timers(self):
        """The time and the key of each timer, beginning with those of held keys."""
        return [layout.parse_timer_key(item) for item, _ in self.batch.scan(b"y", b"z")]


def remaining_ms_of(expiry, keys) -> list[int]:
    """The remaining time of each key. 0 means no TTL."""
    left_ms, _ = expiry.remaining_and_tokens(expiry.entries(keys))
    return left_ms
