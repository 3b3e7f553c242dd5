"""The shared keys, and the random keys, ranges and operations that callers draw from them."""

from collections.abc import Callable
from itertools import count
from random import Random

from tests.sim.loop import world_time
from tests.sim.shared.history import History
from tests.sim.shared.model import ANY_VERSION, Operation

PREFIX = b"0/"  # This is the prefix of the namespace, and of Redis's database.
FAMILIES = [PREFIX + bytes([letter]) for letter in b"abcdef"]
# A family's first key is its prefix, and can be the boundary of a shard. Its last key is not UTF-8.
KEYS = [family + ending for family in FAMILIES for ending in (b"", b"/1", b"/2", b"\xff")]
START, END = FAMILIES[0], PREFIX + b"g"
LOCK = b"1/lock"

SHORT_TTLS = (0.02, 0.1, 0.3, 1.0)
LONG_TTL = 10_000.0  # Multiples of this outlast a run, and show which write has set a key's TTL.
HOT_KEYS, HOT_SHARE = 4, 0.6  # This share of all draws goes to a few keys.
HOT_SECONDS = 1.0  # Then other keys become hot.
WIDE_KEYS = 7  # A replica reads this many keys in two steps.
ONE_GROUP_SHARE = 0.6  # This share of the wide keys is from one group, so that one frame can read them all.
RESTORED_SHARE = 0.2  # This share of the writes gives its key the same value again, or a recent one.
LARGE_VALUE_BYTES = 300  # A transaction compares such a value by its hash.


def keys_in(start: bytes, end: bytes) -> list[bytes]:
    return [key for key in KEYS if start <= key < end]


def end_of(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


class Draws:
    def __init__(self, rng: Random, history: History, group_of: Callable[[bytes], int] = lambda key: 0) -> None:
        self._rng, self._history, self._group_of = rng, history, group_of
        self._numbers = count(1)
        self._hot: list[bytes] = []
        self._hot_until = 0.0
        self.wide_keys = KEYS  # All wide reads and writes have these keys, so that they meet. They change too.

    def key(self) -> bytes:
        if world_time() >= self._hot_until:
            self._hot, self._hot_until = self._rng.sample(KEYS, HOT_KEYS), world_time() + HOT_SECONDS
            self.wide_keys = self._draw_wide_keys()
        return self._rng.choice(self._hot if self._rng.random() < HOT_SHARE else KEYS)

    def _draw_wide_keys(self) -> list[bytes]:
        gid = self._group_of(self._rng.choice(KEYS))
        keys = [key for key in KEYS if self._group_of(key) == gid]
        if len(keys) < WIDE_KEYS or self._rng.random() >= ONE_GROUP_SHARE:
            keys = KEYS
        first = self._rng.randrange(len(keys) - WIDE_KEYS + 1)
        return keys[first : first + WIDE_KEYS]

    def keys(self, most: int) -> list[bytes]:
        """At least one key, and none twice."""
        return list(dict.fromkeys(self.key() for _ in range(self._rng.randint(1, most))))

    def range(self, most: int = 12) -> tuple[bytes, bytes]:
        """The bounds of up to `most` keys, and at least one. Each bound is a key, or lies just above one."""
        size = self._rng.randint(1, most)
        first = max(0, KEYS.index(self.key()) - self._rng.randrange(size))
        last = min(first + size, len(KEYS)) - 1
        starts = [KEYS[first], KEYS[first - 1] + b"\0" if first else START]
        ends = [KEYS[last] + b"\0", [*KEYS, END][last + 1]]
        return self._rng.choice(starts), self._rng.choice(ends)

    def family(self) -> bytes:
        return self.key()[: len(START)]

    def value(self) -> bytes:
        """Most values are unique counters. The others repeat, are no numbers, or are large."""
        unique = b"%d000" % next(self._numbers)
        values = {unique: 14, b"1": 3, b"": 1, b"text " + unique: 1, unique.ljust(LARGE_VALUE_BYTES, b"."): 1}
        return self._rng.choices(list(values), list(values.values()))[0]

    def ttl(self) -> float:
        return self._rng.choice([self._rng.choice(SHORT_TTLS), LONG_TTL * self._rng.randint(1, 99)])

    def operation(self, kinds: tuple[str, ...], key: bytes | None = None) -> Operation:
        operation = Operation(self._rng.choice(kinds), key or self.key())
        if operation.kind in ("put", "put keeping the ttl", "cas", "put_if"):
            is_restored = self._rng.random() < RESTORED_SHARE
            operation.argument = (is_restored and self.expectation("get", operation.key).result) or self.value()
        if operation.kind in ("put", "cas", "put_if", "incr", "expire") and self._rng.random() < 0.55:
            operation.ttl = self.ttl()
        match operation.kind:
            case "append":
                operation.argument = b"%d" % self._rng.randint(1, 9)
            case "incr":
                operation.argument = self._rng.choice([1, 1, -1, self._rng.randint(2, 99)])
            case "cas":
                operation.expected = self.expectation("get", operation.key).result
            case "put_if" | "delete_if":
                version = self.expectation("version", operation.key).result
                operation.expected = ANY_VERSION if self._rng.random() < 0.1 else version
        return operation

    def operations(self, kinds: tuple[str, ...], most: int) -> list[Operation]:
        """Operations on a few keys, so that they often meet at one."""
        keys = self.keys(3)
        return [self.operation(kinds, self._rng.choice(keys)) for _ in range(self._rng.randint(2, most))]

    def expectation(self, kind: str, key: bytes) -> Operation:
        """A read of the kind "get" or "version", whose result is the key's present one, or has just been."""
        changes = self._history.changes[key]
        change = changes[-1] if self._rng.random() < 0.8 else self._rng.choice(changes[-3:])
        version = 0 if change.value is None else change.version
        return Operation(kind, key, result=change.value if kind == "get" else version)

    def expectations(self) -> list[Operation]:
        keys = self.keys(2) if self._rng.random() < 0.6 else []
        return [self.expectation(self._rng.choice(["get", "version"]), key) for key in keys]
