"""Random frames on both sides of each rule by which a server batches small writes and single gets.

Each frame comes with whether a healthy leader batches it. That follows from how it was built, so the tests do
not depend on the server's parsers.
"""

from itertools import count
from random import Random
from typing import NamedTuple

from shardkv.state.machine import ShardMachine
from shardkv.wire.kv import frames, ttl
from shardkv.wire.kv.frames import DELETE, GET, INCR, NO_SESSION, PUT, READ, WITH_TTL, WRITE, Limits
from shardkv.wire.kv.versions import ABSENT, ANY_VERSION, pack_if_version

KEYS = (b"\x01", b"A", b"B", b"\xf0", b"\xf1")  # Each of two shards has some of them.
LARGE_KEY = b"\xf2"  # Its value is almost as large as a value may be.
UNKNOWN_SHARD = 99
HOUR_MS = 3_600_000
SHORT_TTL_MS = 500
LIMITS = Limits()

# A write is batched up to these limits.
MAX_OPERATIONS = 16
MAX_BYTES = 16 << 10
MAX_OFFSET_MS = 60_000
MAX_APPENDS = 16

Operation = tuple[int, bytes, bytes]  # The kind, the key and the argument.


class Sample(NamedTuple):
    name: str
    frame: bytes
    is_batched: bool


class RandomFrames:
    """Builds frames for the present state of a machine, so that conditions and fencing tokens often match."""

    def __init__(self, rng: Random, machine: ShardMachine) -> None:
        self._rng, self._machine = rng, machine
        self._sessions = count(1)

    def writes(self, ordinary_count: int) -> list[Sample]:
        """Ordinary writes, retries of them, and one write on each side of each limit, in random order."""
        rng = self._rng
        ordinary = [
            Sample("a small write", self._write([self._operation() for _ in range(size)]), True)
            for size in rng.choices([1, 1, 1, 2, 5], k=ordinary_count)
        ]
        samples = [*ordinary, *rng.sample(ordinary, 3), *self._unusual_writes()]
        samples += self._malformed(self._write([self._operation()]))
        samples += self._malformed(self._write([self._operation(), self._operation()]))
        rng.shuffle(samples)
        return samples

    def reads(self) -> list[Sample]:
        """A get of each key, and one read on each side of each limit, in random order."""
        key = self._rng.choice(KEYS)
        get, longest_key = (GET, key, b""), key.ljust(LIMITS.key_bytes)
        samples = [Sample("a get", self._read([(GET, each, b"")]), True) for each in (*KEYS, LARGE_KEY)]
        samples += [
            Sample("a first attempt", self._read([get], remaining_ms=5000), True),
            Sample("an unknown shard", self._read([get], shard=UNKNOWN_SHARD), True),
            Sample("the wrong shard", self._read([get], shard=self._other_shard(key)), True),
            Sample("the longest key", self._read([(GET, longest_key, b"")]), True),
            Sample("too long a key", self._read([(GET, longest_key + b"!", b"")]), False),
            Sample("an empty key", self._read([(GET, b"", b"")]), False),
            Sample("two gets", self._read([get, get]), False),
            Sample("a get with an argument", self._read([(GET, key, b"?")]), False),
            Sample("a scan", self._read([(frames.RANGE, key, frames.pack_range(b"", 1))]), False),
            Sample("a forbidden get", self._read([(frames.FORBIDDEN, key, b"")]), False),
            Sample("a get beyond a quota", self._read([(frames.busy_kind(1), key, b"")]), False),
            Sample("a put in a read frame", self._read([(PUT, key, b"")]), False),
            Sample("a write frame", self._write([(PUT, key, b"v")]), False),
            *self._malformed(self._read([get])),
        ]
        self._rng.shuffle(samples)
        return samples

    def _unusual_writes(self) -> list[Sample]:
        key, now_ms = self._rng.choice(KEYS), self._machine.clock_ms
        put, append = (PUT, key, b"v"), (frames.APPEND, LARGE_KEY, b"+")
        longest_key = key.ljust(LIMITS.key_bytes)
        largest_value = bytes(MAX_BYTES - frames.SINGLE_WRITE_BYTES - len(key))
        short_lived = (WITH_TTL, key + b"/short", ttl.pack_with_ttl(SHORT_TTL_MS, PUT, b"v"))
        delete_range = (frames.DELETE_RANGE, key, frames.pack_range(key + b"\0", 0))
        batched = {
            "a deadline": self._write([put], remaining_ms=5000),
            "no session": self._write([put], session=NO_SESSION),
            "an unknown shard": self._write([put], shard=UNKNOWN_SHARD),
            "the wrong shard": self._write([put], shard=self._other_shard(key)),
            "a short TTL": self._write([short_lived], version=frames.SHORT_TTL_VERSION),
            "the longest key": self._write([(DELETE, longest_key, b"")]),
            "the largest frame": self._write([(PUT, key, largest_value)]),
            "the most operations": self._write([put] * MAX_OPERATIONS),
            "many appends": self._write([append] * MAX_APPENDS),
            "the earliest issue time": self._write([put], issued_ms=now_ms - MAX_OFFSET_MS),
            "the latest seen time": self._write([put], max_seen_ms=now_ms + MAX_OFFSET_MS),
        }
        declined = {
            "an empty key": self._write([(PUT, b"", b"v")]),
            "an empty second key": self._write([put, (PUT, b"", b"v")]),
            "too long a key": self._write([(DELETE, longest_key + b"!", b"")]),
            "too large a frame": self._write([(PUT, key, largest_value + b"!")]),
            "too many operations": self._write([put] * (MAX_OPERATIONS + 1)),
            "too early an issue time": self._write([put], issued_ms=now_ms - MAX_OFFSET_MS - 1),
            "too late an issue time": self._write([put], issued_ms=now_ms + MAX_OFFSET_MS + 1),
            "too late a seen time": self._write([put], max_seen_ms=now_ms + MAX_OFFSET_MS + 1),
            "an expired session": self._write([put], issued_ms=now_ms - 2 * HOUR_MS),
            "a kind that its version lacks": self._write([(INCR, key, frames.pack_delta(1))], version=2),
            "a range deletion": self._write([delete_range]),
            "a range deletion after a put": self._write([put, delete_range]),
            "a transaction": self._write([(frames.TRANSACT, key, b"")]),
            "a forbidden write": self._write([(frames.FORBIDDEN, key, b"")], version=2),
            "a second write beyond a quota": self._write([put, (frames.busy_kind(1), key, b"")], version=2),
            "a get in a write frame": self._write([(GET, key, b"")]),
            "a read frame": self._read([(GET, key, b"")]),
        }
        return [Sample(name, frame, name in batched) for name, frame in (batched | declined).items()]

    def _malformed(self, frame: bytes) -> list[Sample]:
        malformed = {
            "a truncated frame": frame[: self._rng.randrange(len(frame))],
            "a byte too many": frame + b"!",
            "another magic": b"!" + frame[1:],
            "too old a version": frame[:3] + bytes([frames.FIRST_VERSION - 1]) + frame[4:],
            "too new a version": frame[:3] + bytes([frames.VERSION + 1]) + frame[4:],
            "no sections": frame[:5] + bytes(2) + frame[7:],
        }
        return [Sample(name, each, False) for name, each in malformed.items()]

    def _operation(self) -> Operation:
        """A write of any kind that may be batched. Some have a malformed argument."""
        rng, key = self._rng, self._rng.choice(KEYS)
        value, ttl_ms = rng.choice([b"", b"1", b"text"]), rng.randint(1, 9) * HOUR_MS
        (token,) = self._machine.expiry.fencing_tokens([key])
        version = rng.choice([ABSENT, ANY_VERSION, self._machine.version_of(key)])
        arguments = {
            PUT: value,
            frames.APPEND: value,
            DELETE: b"",
            frames.CAS_OP: frames.pack_cas(rng.choice([None, b"1"]), value),
            frames.ABANDON: b"",
            INCR: frames.pack_delta(rng.choice([1, frames.MAX_COUNTER])),
            WITH_TTL: ttl.pack_with_ttl(ttl_ms, PUT, value),
            frames.EXPIRE: ttl.pack_ttl(rng.choice([ttl.NO_EXPIRY, ttl_ms])),
            frames.HOLD: ttl.pack_hold(HOUR_MS, rng.randrange(4), value),
            frames.RENEW: ttl.pack_renew(token, HOUR_MS),
            frames.RELEASE: ttl.pack_release(token),
            frames.IF_VERSION: pack_if_version(version, PUT, value),
        }
        assert set(arguments) == set(frames.kinds_with(frames.Trait.SINGLE_KEY, without=frames.Trait.READS))
        kind = rng.choice(list(arguments))
        return kind, key, b"?" if rng.random() < 0.05 else arguments[kind]

    def _shard_of(self, key: bytes) -> int:
        return next(shard for shard, each in self._machine.ownership.descriptors.items() if each.contains(key))

    def _other_shard(self, key: bytes) -> int:
        return min(self._machine.ownership.descriptors.keys() - {self._shard_of(key)})

    def _write(self, operations: list[Operation], session: bytes = b"", **fields: int) -> bytes:
        session = session or b"%016d" % next(self._sessions)
        return self._frame(WRITE, operations, session, **fields)

    def _read(self, operations: list[Operation], **fields: int) -> bytes:
        return self._frame(READ, operations, NO_SESSION, **fields)

    def _frame(self, kind: int, operations: list[Operation], session: bytes, shard: int = 0, **fields: int):
        """A frame with a section for each shard. `fields` replace those of its header."""
        by_shard: dict[int, list[Operation]] = {}
        for each in operations:
            by_shard.setdefault(shard or self._shard_of(each[1]), []).append(each)
        sections = []
        for number, members in by_shard.items():
            kinds, keys, arguments = zip(*members, strict=True)
            seqs = range(1, len(keys) + 1) if kind == WRITE else ()
            sections.append(frames.pack_section(number, session, 0, bytes(kinds), seqs, keys, arguments))
        version = frames.version_for(bytes(each[0] for each in operations))
        fields = {"issued_ms": self._machine.clock_ms, "version": version} | fields
        return frames.pack_frame(kind, 0, sections=sections, **fields)
