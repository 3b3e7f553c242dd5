"""Workloads: the shares of the kinds of operations, and the distribution of their keys.

The core workloads A to F are those of YCSB (Cooper et al. 2010), with its distributions: Zipf's law with
scattered popular keys, and for D "latest", where the newest keys are read most.
"""

import math
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import accumulate
from random import Random

from shardkv.wire.kv.frames import after_prefix

# ---- Keys
#
# Keys are either spread evenly over a new cluster's shards, or begin like those of typical applications. Every
# key contains the name of its run, so that a run never writes or deletes the key of an application:
#
#     spread        XY/NAME/000000000017     XY is a hash of the number.
#     other shapes  17/NAME/shardkv-bench    The beginning decides the order and the shard.
#
# The run's prefix, if it has one, precedes either form. A run that does not keep its keys chooses XY by the
# shard map instead (`Workload.spread_over`). A kept series cannot, because later runs must find its keys.


# The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio.
HASH_MULTIPLIER = 0x9E3779B97F4A7C15
MASK_64 = 0xFFFFFFFFFFFFFFFF
SECTIONS = ("articles", "authors", "images", "items", "search", "tags", "users", "wiki")
FIRST_TIME = datetime(2026, 1, 1, tzinfo=UTC)


PREFIX_COUNT = 95 * 95  # The number of pairs of printable characters with which spread keys begin.
DEFAULT_RUN_NAME = "bench"  # The default name in the keys of a run that keeps its keys.


def bench_key(number: int, name: str = DEFAULT_RUN_NAME) -> bytes:
    """Key `number`. These keys are spread over the printable characters, like the first shards of a cluster."""
    return b"%s%012d" % (spread_prefix((number * HASH_MULTIPLIER & MASK_64) % PREFIX_COUNT, name), number)


def spread_prefix(pair: int, name: str) -> bytes:
    """The prefix of the spread keys with this pair of characters."""
    first, second = divmod(pair, 95)
    return b"%c%c/%s/" % (0x20 + first, 0x20 + second, name.encode())


def is_lookalike(key: bytes, name: str) -> bool:
    """Whether a key with a `spread_prefix` has the form of a spread key, although its hash is wrong."""
    number = re.match(rb"\d{12}", key[len(spread_prefix(0, name)) :])
    return number is not None and not key.startswith(bench_key(int(number[0]), name))


def _hash64(number: int) -> int:
    """Hash a number to 64 bits. Different numbers have different hashes."""
    mixed = (number + 1) * HASH_MULTIPLIER & MASK_64
    return (mixed ^ mixed >> 29) * 0xBF58476D1CE4E5B9 & MASK_64


def _user(number: int) -> bytes:
    return b"user/%016x" % _hash64(number)


def _uuid(number: int) -> bytes:
    high, low = _hash64(number), _hash64(number ^ 1 << 40)
    return b"%08x-%04x-4%03x-a%03x-%012x" % (
        high >> 32,
        high >> 16 & 0xFFFF,
        high & 0xFFF,
        low >> 52,
        low & (1 << 48) - 1,
    )


def _decimal(number: int) -> bytes:
    return b"%d" % number


def _big_endian(number: int) -> bytes:
    return number.to_bytes(8, "big")


def _url(number: int) -> bytes:
    section = SECTIONS[_hash64(number) % len(SECTIONS)].encode()
    return b"https://www.example.com/%s/%x" % (section, _hash64(number) >> 8)


def _time(number: int) -> bytes:
    when = FIRST_TIME + timedelta(milliseconds=number)
    return when.strftime("%Y-%m-%dT%H:%M:%S.%fZ").encode()


SPREAD = "spread"
SHAPES: dict[str, Callable[[int], bytes]] = {
    SPREAD: bench_key,
    "user": _user,
    "uuid": _uuid,
    "decimal": _decimal,
    "big-endian": _big_endian,
    "url": _url,
    "time": _time,
}
# What each of the other shapes looks like, as a regular expression.
SHAPE_PATTERNS = {
    "user": rb"user/[0-9a-f]{16}",
    "uuid": rb"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-a[0-9a-f]{3}-[0-9a-f]{12}",
    "decimal": rb"0|[1-9]\d*",
    "big-endian": rb"\x00[\x00-\xff]{7}",
    "url": rb"https://www\.example\.com/[a-z]+/[0-9a-f]+",
    "time": rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z",
}


# ---- Operations


(
    READ,
    UPDATE,
    INSERT,
    SCAN,
    MODIFY,
    INCR,
    PUT_IF_ABSENT,
    REVERSE_SCAN,
    COUNT,
    DELETE_RANGE,
    TRANSACT,
    TRANSFER,
    TRANSACT_ACROSS,
) = range(13)
KINDS = (
    *("read", "update", "insert", "scan", "read-modify-write"),
    *("incr", "put-if-absent", "reverse-scan", "count", "delete-range", "transaction", "transfer"),
    "transaction-across",
)
PLAIN_READS = (READ, SCAN, REVERSE_SCAN, COUNT)


def shares(**named: float) -> tuple[float, ...]:
    """The shares of all KINDS. Those that are not given are 0."""
    by_kind = {name.replace("_", "-"): share for name, share in named.items()}
    return tuple(by_kind.get(kind, 0.0) for kind in KINDS)


# The shares and the distribution of each workload.
WORKLOADS: dict[str, tuple[tuple[float, ...], str]] = {
    "a": (shares(read=0.5, update=0.5), "zipfian"),
    "b": (shares(read=0.95, update=0.05), "zipfian"),
    "c": (shares(read=1.0), "zipfian"),
    "d": (shares(read=0.95, insert=0.05), "latest"),
    "e": (shares(scan=0.95, insert=0.05), "zipfian"),
    "f": (shares(read=0.5, read_modify_write=0.5), "zipfian"),
    "put": (shares(update=1.0), "uniform"),
    "get": (shares(read=1.0), "uniform"),
    "incr": (shares(incr=1.0), "zipfian"),
    "tx": (shares(transaction=1.0), "uniform"),
    "tx-across": (shares(transaction_across=1.0), "uniform"),
    "bank": (shares(transfer=1.0), "zipfian"),
}
DISTRIBUTIONS = ("uniform", "zipfian", "latest")
# The exponent of the Zipfian distribution, as in YCSB.
ZIPF_EXPONENT = 0.99
TABULATED_RANKS = 10_000  # Beyond these ranks, an integral gives each probability to nine digits.
SCAN_LENGTH = 100  # A scan reads up to this many pairs, as in YCSB.
RANGE_CHARACTERS = 5  # The keys of a small range differ in this many characters at the end of their shape.
# Values are slices of this many random bytes.
POOL_BYTES = 1 << 20
# From this size on, values are created in advance, because a slice would cost more than the clerk's work.
LARGE_BYTES = 16 << 10
LARGE_VALUES, LARGE_POOL_BYTES = 64, 16 << 20
MIDDLE = b"O"  # The middle of the printable characters, and so of the spread keys.
# `far_from` draws at most this many keys, because with other shapes half of the key space may be empty.
FAR_DRAWS = 50
# Up to this many keys are created in advance, because creating one costs a tenth of a put.
MAX_PRECOMPUTED_KEYS = 200_000
MAX_LATEST_KEYS = 100_000  # "latest" remembers this many inserts. The next ranks are those of preloaded keys.
MAX_SAMPLED_KEYS = 10_000  # So many keys show which groups a workload reaches.
MAX_INSERT_OFFSET = 9 * 10**11  # The number in a spread key has twelve digits.
# The `insert_offset` of each phase of an overload test, if the cleanup must find the keys by counting.
PHASE_OFFSETS = range(0, MAX_INSERT_OFFSET, 10**11)


def parse_mix(text: str) -> tuple[float, ...]:
    """Parse shares like `read=0.5,update=0.3,scan=0.2`, and scale them to a sum of 1. Raises ValueError."""
    shares = [0.0] * len(KINDS)
    for item in text.split(","):
        name, equals, share = item.partition("=")
        if name.strip() not in KINDS or not equals:
            raise ValueError(f"{item!r} is not one of {', '.join(KINDS)} with =SHARE")
        shares[KINDS.index(name.strip())] = float(share)
    total = sum(shares)
    if min(shares) < 0 or not math.isfinite(total) or total <= 0:
        raise ValueError("shares must be positive numbers")
    return tuple(share / total for share in shares)


def mix_of_reads(read_share: float) -> tuple[float, ...]:
    """The mix with this share of reads, in which all other operations are updates."""
    shares = {READ: read_share, UPDATE: 1 - read_share}
    return tuple(shares.get(kind, 0.0) for kind in range(len(KINDS)))


def counter_of(key: bytes) -> bytes:
    """The key of a key's counter. It is separate, because other operations write non-numeric values."""
    return key + b"/n"


def compared_keys(key: bytes) -> tuple[bytes, bytes]:
    """The two keys next to `key` that a transaction compares. After loading, their values never change."""
    return key + b"/a", key + b"/b"


def written_keys(key: bytes) -> tuple[bytes, bytes]:
    """The two keys next to `key` that a transaction writes."""
    return key + b"/x", key + b"/y"


@dataclass(frozen=True)
class Workload:
    """The workload that all workers share. Each draws operations from it with its own seed."""

    mix: tuple[float, ...]
    distribution: str
    keys: int
    value_bytes: int
    shape: str = SPREAD  # The shape of the keys, as named in `SHAPES`.
    name: str = DEFAULT_RUN_NAME  # This name is part of every key.
    ttl: float | None = None  # The TTL in seconds of the keys that puts and counters write.
    is_kept: bool = False  # The user has chosen the name, so an application may use the same prefixes.
    prefix: bytes = b""  # All keys and all reads are below this prefix.
    insert_offset: int = 0  # Inserts skip this many numbers after those of the `keys`.
    # After `spread_over`, the keys take turns in having these beginnings, each of which belongs to this group.
    placement: tuple[tuple[bytes, int], ...] = field(default=(), repr=False)

    def spread_over(self, group_of: Callable[[bytes], int]) -> Workload:
        """Give each group the same number of keys, except for groups whose shards no spread key can reach."""
        if self.is_kept or self.shape != SPREAD:
            return self
        beginnings = [self.prefix + spread_prefix(pair, self.name) for pair in range(PREFIX_COUNT)]
        Random(0).shuffle(beginnings)  # Keys in order would look like sequential inserts to the balancer.
        by_group = defaultdict[int, list[bytes]](list)
        for beginning in beginnings:
            by_group[group_of(beginning)].append(beginning)
        turns = range(PREFIX_COUNT // len(by_group))
        placement = [(own[turn % len(own)], gid) for turn in turns for gid, own in by_group.items()]
        return replace(self, placement=tuple(placement))

    def for_new_run(self, rng: Random) -> Workload:
        """Let a run insert other keys than any earlier or parallel one, with high probability.

        Each phase of an overload test is such a run.
        """
        if not self.is_kept and self.shape != SPREAD:
            return self  # The cleanup finds these keys by counting up from `insert_offset`.
        return replace(self, insert_offset=rng.randrange(MAX_INSERT_OFFSET))

    @property
    def suffix(self) -> bytes:
        """What follows the shape in every key."""
        if self.shape == SPREAD:
            return b""
        return b"/%s/shardkv-bench" % self.name.encode()

    def key_function(self) -> Callable[[int], bytes]:
        """The function from a number to a key."""
        prefix, name, suffix, shaped = self.prefix, self.name, self.suffix, SHAPES[self.shape]
        if self.placement:
            beginnings = [beginning for beginning, _ in self.placement]
            return lambda number: b"%s%012d" % (beginnings[number % len(beginnings)], number)
        if self.shape == SPREAD:
            return lambda number: prefix + bench_key(number, name)
        return lambda number: prefix + shaped(number) + suffix

    def keys_of(self, numbers: Iterable[int]) -> Iterator[bytes]:
        """The keys with these numbers, and those that the workload writes next to them."""
        for key in map(self.key_function(), numbers):
            yield key
            if self.mix[INCR] or self.mix[TRANSFER]:
                yield counter_of(key)
            if self.compares:
                yield from compared_keys(key) + written_keys(key)

    def sample_keys(self) -> list[bytes]:
        """All keys if there are few, and otherwise a sample that reaches the same shards."""
        step = 1 if self.placement else math.ceil(self.keys / MAX_SAMPLED_KEYS)  # A step could skip a group.
        return list(map(self.key_function(), range(0, self.keys, step)[:MAX_SAMPLED_KEYS]))

    def prefixes(self) -> list[bytes]:
        """The prefixes of this workload's spread keys."""
        if self.keys < PREFIX_COUNT and not self.mix[INSERT]:  # The number of inserted keys is unknown.
            return sorted({key[:-12] for key in self.sample_keys()})
        return [self.prefix + spread_prefix(pair, self.name) for pair in range(PREFIX_COUNT)]

    @property
    def reads(self) -> bool:
        """Whether the workload needs existing keys."""
        return any(
            self.mix[kind]
            for kind in (READ, SCAN, MODIFY, REVERSE_SCAN, COUNT, DELETE_RANGE, TRANSACT, TRANSACT_ACROSS)
        )

    @property
    def writes(self) -> bool:
        """Whether any operation of the workload can change a key."""
        return any(share for kind, share in enumerate(self.mix) if kind not in PLAIN_READS)

    @property
    def compares(self) -> bool:
        """Whether the workload needs the `compared_keys`."""
        return self.mix[TRANSACT] + self.mix[TRANSACT_ACROSS] > 0


def zipfian_ranks(count: int, random: Callable[[], float]) -> Callable[[], int]:
    """A function that draws ranks below `count` by Zipf's law, in constant memory.

    The first ranks come from a table. Each later one has the area below the curve from half a rank before it to
    half a rank after it, so inverting the curve's integral finds it.
    """
    tabulated = min(count, TABULATED_RANKS)
    table = list(accumulate(1 / math.pow(rank, ZIPF_EXPONENT) for rank in range(1, tabulated + 1)))
    power = 1 - ZIPF_EXPONENT
    tail_start = math.pow(tabulated + 0.5, power)
    head_weight = table[-1]
    total_weight = head_weight + (math.pow(count + 0.5, power) - tail_start) / power

    def draw() -> int:  # Hot path: runs per operation.
        weight = random() * total_weight
        if weight <= head_weight:
            return bisect_left(table, weight)
        rank = int(math.pow(tail_start + (weight - head_weight) * power, 1 / power) - 0.5)
        return rank if rank < count else count - 1  # Rounding may exceed the last rank.

    return draw


class OperationGenerator:
    """Draws operations and their keys for one of `workers` workers."""

    def __init__(self, workload: Workload, worker: int, workers: int, rng: Random) -> None:
        self._rng, self._keys = rng, workload.keys
        self._shares = list(accumulate(workload.mix))
        self._only_kind = workload.mix.index(1.0) if 1.0 in workload.mix else None
        # Different workers must insert different keys.
        self._inserted, self._workers = 0, workers
        self._first_insert = workload.keys + workload.insert_offset + worker
        self._acknowledged: list[bytes] = []  # The latest inserted keys, if the distribution needs them.
        self._draws_latest = workload.distribution == "latest"
        self.value_bytes, self.ttl = workload.value_bytes, workload.ttl
        self._owns_prefixes = workload.shape == SPREAD and not workload.is_kept
        self._stem_end = -len(workload.suffix) - RANGE_CHARACTERS
        self._prefix, self._middle = workload.prefix, workload.prefix + MIDDLE
        is_placed_on_several = len({gid for _, gid in workload.placement}) > 1
        self._groups = dict(workload.placement) if is_placed_on_several else {}
        # The bounds of all scans. An empty one is open.
        self.scan_start, self.scan_end = workload.prefix, after_prefix(workload.prefix)
        self.compares = workload.compares
        few = workload.keys <= MAX_PRECOMPUTED_KEYS
        self._key_of = workload.key_function()
        # This returns one of the workload's `keys` by its number.
        self._key = list(map(self._key_of, range(workload.keys))).__getitem__ if few else self._key_of
        self._pool = rng.randbytes(POOL_BYTES + workload.value_bytes)
        self._large: list[bytes] = []  # The values that were created in advance, if they are large.
        if workload.value_bytes >= LARGE_BYTES:
            several = max(1, min(LARGE_VALUES, LARGE_POOL_BYTES // workload.value_bytes))
            self._large = [rng.randbytes(workload.value_bytes) for _ in range(several)]
        self._rank = zipfian_ranks(workload.keys, rng.random)
        self.draw_key: Callable[[], bytes] = {
            "uniform": self._uniform,
            "zipfian": self._zipfian,
            "latest": self._latest,
        }[workload.distribution]

    def draw_kind(self) -> int:  # Hot path: runs per operation.
        if self._only_kind is not None:
            return self._only_kind
        return bisect_left(self._shares, self._rng.random() * self._shares[-1])

    @property
    def insert_span(self) -> int:
        """All inserts of this worker so far have one of the first so many numbers, including failed ones."""
        return self._inserted * self._workers

    def new_key(self) -> bytes:
        number = self._first_insert + self.insert_span
        self._inserted += 1
        return self._key_of(number)

    def record_insert(self, key: bytes) -> None:
        """Let "latest" draw this new key. As in YCSB, it does not draw one whose insert is still under way."""
        if self._draws_latest:
            self._acknowledged.append(key)
            remembered = min(self._keys, MAX_LATEST_KEYS)
            if len(self._acknowledged) > 2 * remembered:
                del self._acknowledged[:-remembered]

    def value(self) -> bytes:  # Hot path: runs per operation.
        """Random bytes, which cannot be compressed."""
        if self._large:
            return self._large[int(self._rng.random() * len(self._large))]
        start = int(self._rng.random() * POOL_BYTES)
        return self._pool[start : start + self.value_bytes]

    def known_value(self, key: bytes) -> bytes:  # Hot path: runs per transaction.
        """The value of the keys that transactions compare. Every worker can compute it."""
        return (key * (self.value_bytes // len(key) + 1))[: self.value_bytes]

    def far_from(self, key: bytes) -> bytes:
        """A key of another group if the keys were placed by the map, or else from the other half of them."""
        side = self._side_of(key)
        for _ in range(FAR_DRAWS):
            other = self.draw_key()
            if self._side_of(other) != side:
                break
        return other

    def _side_of(self, key: bytes) -> int:
        return self._groups[key[:-12]] if self._groups else key < self._middle

    def small_range_around(self, key: bytes) -> tuple[bytes, bytes]:
        """A small range around a key: the keys with the same first characters."""
        stem = max(key[: self._stem_end], self._prefix)  # A short key must not lose a part of the prefix.
        return stem, stem + b"\xff"

    def range_to_delete(self, key: bytes) -> tuple[bytes, bytes]:
        """A range around a key that contains only keys of the workload.

        Only spread keys with a random name have prefixes of their own. Between any other two keys of a run,
        there may be keys of an application.
        """
        return self.small_range_around(key) if self._owns_prefixes else (key, key + b"\0")

    def scan_length(self) -> int:
        return self._rng.randint(1, SCAN_LENGTH)

    def _uniform(self) -> bytes:  # Hot path: runs per operation.
        return self._key(int(self._rng.random() * self._keys))

    def _zipfian(self) -> bytes:
        return self._key(self._rank() * 0x9E3779B1 % self._keys)

    def _latest(self) -> bytes:
        """Draw a key by its Zipfian rank.

        Rank 0 is the newest key that was preloaded or inserted by this worker.
        """
        rank, inserted = self._rank(), len(self._acknowledged)
        if rank < inserted:
            return self._acknowledged[-1 - rank]
        return self._key(self._keys - 1 - (rank - inserted))
