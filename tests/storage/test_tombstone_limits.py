"""The limits on cached empty ranges, on the work of one skip, and on tombstones before an early flush."""

from bisect import bisect_left
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest

from shardkv.storage import tombstones
from shardkv.storage.tombstones import (
    OPTIONS,
    EmptyRanges,
    TombstoneCounter,
    TombstoneOptions,
    TombstoneSkipper,
    TooManyTombstones,
    extrapolate,
    midpoint,
)


@pytest.mark.parametrize(
    ("changes", "boundaries"),
    [
        ({b"c": b""}, [b"c\0", b"f\0"]),
        ({b"d": b""}, [b"c", b"d", b"d\0", b"f\0"]),
        ({b"f": b""}, [b"c", b"f"]),
        ({b"f\0": b""}, [b"c", b"f\0"]),
        ({b"d": None}, [b"c", b"f\0"]),
    ],
)
def test_a_put_removes_only_its_own_key_from_an_empty_range(changes, boundaries):
    ranges = EmptyRanges()
    ranges.add(b"c", b"f\0")
    ranges.invalidate(changes)
    assert ranges.boundaries == boundaries


@pytest.mark.parametrize(
    "grow",
    [
        lambda ranges, key: ranges.add(b"x" + key, b"x" + key + b"z"),
        lambda ranges, key: ranges.invalidate({key: b""}),
    ],
    ids=["new range", "split"],
)
def test_the_cache_is_cleared_only_beyond_its_limit(monkeypatch, grow):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(max_empty_ranges=2))
    ranges = EmptyRanges()
    ranges.add(b"c", b"f")
    ranges.add(b"g", b"g")  # A range that cannot hold a key takes no space.
    grow(ranges, b"d")
    assert ranges.after(b"c") > b"c"
    grow(ranges, b"e")
    assert ranges.boundaries == []


class KeySpace:
    """Tombstones and live keys, with the two searches that a skipper needs."""

    def __init__(self, keys, live):
        self.keys = keys
        self.live = live
        self.limits = []  # The limit on tombstones of each search.

    def between(self, start, end):
        return self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, end)]

    def search(self, keys, max_tombstones, default):
        self.limits.append(max_tombstones)
        for skipped, key in enumerate(keys):
            if key in self.live:
                return key
            if 0 < max_tombstones <= skipped:
                return None
        return default

    def first(self, start, end, max_tombstones):
        return self.search(self.between(start, end), max_tombstones, end)

    def last(self, end, max_tombstones):
        key = self.search(reversed(self.between(b"", end)), max_tombstones, b"")
        return key + b"\0" if key else key


def retry(skip, start, end, in_pieces, attempts=200):
    for _ in range(attempts):
        with suppress(TooManyTombstones):
            return skip(start, end, in_pieces)
    pytest.fail("the skip makes too little progress")


@pytest.mark.parametrize("in_pieces", [False, True])
def test_a_skip_finds_the_nearest_live_key_whatever_was_skipped_before(monkeypatch, in_pieces):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(piece_tombstones=8))
    random = Random(1)
    keys = [b"queue/%04d" % number for number in range(200)]
    for _ in range(30):
        space = KeySpace(keys, live=random.sample(keys, 3))
        skipper = TombstoneSkipper(EmptyRanges(), space.first, space.last)
        for _ in range(4):
            start, end = sorted(random.sample(keys, 2))
            live = [key for key in space.live if start <= key < end]
            above_last = max(live) + b"\0" if live else start
            assert retry(skipper.skip_back, start, end, in_pieces) == above_last
            assert retry(skipper.skip, start, end, in_pieces) == min(live, default=end)


@pytest.mark.parametrize("in_pieces", [False, True])
@pytest.mark.parametrize(("direction", "bound"), [("skip", b"e"), ("skip_back", b"d")])
def test_a_run_is_skipped_within_the_callers_limit_and_never_searched_again(
    monkeypatch, direction, bound, in_pieces
):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(piece_tombstones=8))
    space = KeySpace([b"d%03d" % number for number in range(200)], live=[])
    skip = getattr(TombstoneSkipper(EmptyRanges(), space.first, space.last), direction)
    assert retry(skip, b"d", b"e", in_pieces) == bound
    assert set(space.limits) == {8 if in_pieces else 0}
    space.limits.clear()
    assert skip(b"d", b"e", in_pieces) == bound
    assert space.limits == []


@pytest.mark.parametrize(
    ("near", "far", "by_bytes", "middle"),
    [
        (b"b", b"f", True, b"d"),
        (b"b", b"c", False, b"b\x80"),
        (b"b", b"b\0", False, b"b\0"),
        (b"queue/17", b"z", True, b"queuf"),
        (b"queue/17", b"b", True, b"queue"),
    ],
)
def test_a_piece_is_halved_by_its_bytes_or_as_a_number(near, far, by_bytes, middle):
    assert midpoint(near, far, by_bytes) == middle


@pytest.mark.parametrize(
    ("far", "limit", "end"),
    [
        (b"n", b"z", b"p"),
        (b"n", b"o", b"o"),
        (b"l", b"b", b"j"),
        (b"l", b"k", b"k"),
        (b"\xf0", b"\xff", b"\xff"),
        (b"\x10", b"\x01", b"\x01"),
    ],
)
def test_a_piece_is_doubled_up_to_the_limit_in_either_direction(far, limit, end):
    assert extrapolate(b"m", far, limit) == end


def test_a_check_is_due_after_each_full_count_of_point_and_range_tombstones():
    counter = TombstoneCounter()
    keys = [b"d"] * (OPTIONS.check_after_tombstones - OPTIONS.range_tombstone_weight - 1)
    for _ in range(2):
        assert not counter.add(keys, 1)
        assert counter.add([b"d"], 0)
        counter.take()


@pytest.mark.parametrize(("extra_keys", "is_needed"), [(0, True), (1, False)])
def test_range_tombstones_justify_a_flush_if_they_weigh_as_much_as_the_others(extra_keys, is_needed):
    counter = TombstoneCounter()
    counter.add([b"d"] * (OPTIONS.range_tombstone_weight + extra_keys), 1)
    assert counter.take() == (is_needed, [b"d"])
    _, samples = counter.take()
    assert samples == []


def test_a_cooldown_delays_the_check_until_it_ends_or_the_tombstones_reach_their_maximum(monkeypatch):
    now = 0.0
    monkeypatch.setattr(tombstones, "time", SimpleNamespace(monotonic=lambda: now))
    counter = TombstoneCounter()
    counter.start_cooldown(2 * OPTIONS.compaction_bytes_per_second)
    now = 1.9
    assert not counter.add([b"d"] * (OPTIONS.max_tombstones - 1), 0)
    assert counter.add([b"d"], 0)
    counter.take()
    now = 2.0
    assert counter.add([b"d"] * OPTIONS.check_after_tombstones, 0)


@pytest.mark.parametrize(("max_runs", "is_resumed"), [(1, False), (2, True)])
def test_progress_is_remembered_for_a_limited_number_of_runs(monkeypatch, max_runs, is_resumed):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(pieces_per_call=1, max_tracked_runs=max_runs))
    ends = []
    skipper = TombstoneSkipper(EmptyRanges(), first=lambda start, end, limit: ends.append(end), last=None)
    for start in b"d", b"m", b"d":
        with pytest.raises(TooManyTombstones):
            skipper.skip(start, b"z", in_pieces=True)
    assert (ends[-1] < b"z") is is_resumed


@pytest.mark.parametrize("direction", ["skip", "skip_back"])
def test_a_piece_is_searched_without_a_limit_after_too_many_halvings(monkeypatch, direction):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(piece_tombstones=8, max_halvings=2))
    limits = []

    def first(start, end, max_tombstones):
        limits.append(max_tombstones)
        return None if max_tombstones else end

    skipper = TombstoneSkipper(EmptyRanges(), first, last=lambda end, limit: None)
    with suppress(TooManyTombstones):
        getattr(skipper, direction)(b"d", b"z", in_pieces=True)
    assert limits == [8, 8, 0]


@pytest.mark.parametrize(
    "run",
    [
        [b"d5" + bytes(length) for length in range(20)],
        [b"d" + bytes(length) for length in range(20)],
        [b"d/jobs"] * 20,
        [b"d" + b"x" * 4000 + b"%02d" % number for number in range(20)],
    ],
    ids=["trailing zeros", "trailing zeros at the start", "one key", "very long prefix"],
)
@pytest.mark.parametrize(("direction", "bound"), [("skip", b"e"), ("skip_back", b"d")])
def test_a_skip_ends_if_halving_cannot_divide_the_run(monkeypatch, run, direction, bound):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(piece_tombstones=8, max_halvings=64))
    space = KeySpace(run, live=[])
    skip = getattr(TombstoneSkipper(EmptyRanges(), space.first, space.last), direction)
    assert retry(skip, b"d", b"e", in_pieces=True) == bound


@pytest.mark.parametrize("prefix", [b"d" + b"x" * 100, b"d" + bytes(16)], ids=["text", "leading zeros"])
@pytest.mark.parametrize(("direction", "bound"), [("skip", b"e"), ("skip_back", b"d")])
def test_a_long_run_with_a_long_prefix_is_skipped_only_in_limited_pieces(monkeypatch, prefix, direction, bound):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(piece_tombstones=8))
    space = KeySpace([prefix + number.to_bytes(2) for number in range(2000)], live=[])
    skip = getattr(TombstoneSkipper(EmptyRanges(), space.first, space.last), direction)
    assert retry(skip, b"d", b"e", in_pieces=True, attempts=2000) == bound
    assert set(space.limits) == {8}


@pytest.mark.parametrize("seed", range(8))
def test_skips_find_live_keys_among_keys_with_trailing_zeros(monkeypatch, seed):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(piece_tombstones=8, max_halvings=32))
    random = Random(seed)
    prefixes = [b"d", b"d5", b"d5\1", b"d\xff"]
    keys = sorted(random.choice(prefixes) + bytes(random.randrange(30)) for _ in range(100))
    space = KeySpace(keys, live=random.sample(keys, 2))
    skipper = TombstoneSkipper(EmptyRanges(), space.first, space.last)
    assert retry(skipper.skip, b"d", b"z", in_pieces=True) == min(space.live)
    assert retry(skipper.skip_back, b"d", b"z", in_pieces=True) == max(space.live) + b"\0"


def test_a_skip_ends_if_each_doubling_is_cut_short_by_the_end_of_the_range(monkeypatch):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(piece_tombstones=8, max_halvings=64))
    space = KeySpace([b"e" + bytes(length) for length in range(20)], live=[])
    skipper = TombstoneSkipper(EmptyRanges(), space.first, space.last)
    end = b"e" + bytes(20)
    assert retry(skipper.skip, b"d", end, in_pieces=True) == end
