"""Tests the bounds, the progress and the errors of reads that go to many shards at once."""

from collections import Counter

import pytest

from shardkv.client import Busy
from shardkv.client.core.requests import ScanPager
from shardkv.client.ranges.counting import WideCount
from shardkv.client.ranges.fan_out import OPTIONS, pieces_of, probe_count
from shardkv.client.watches.wide_listing import CutSegment
from shardkv.shardctrler.shard_map import Shard
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import pack_tally
from shardkv.wire.kv.watches import WatchCursor, WatchSegment, WatchUpdate

FINISHED = 0, pack_tally(True, b"", 1)


def interleaved(shards, groups):
    bounds = [b"", *(b"%05d" % n for n in range(1, shards)), b""]
    return [Shard(n, bounds[n], bounds[n + 1], 1 + n % groups) for n in range(shards)]


def count_of(shards, groups, on_progress=None):
    return WideCount(pieces_of(interleaved(shards, groups), (b"0", b"z")), 0, on_progress)


@pytest.mark.parametrize(
    ("shards", "groups", "calls"), [(4000, 30, 120), pytest.param(40_000, 150, 900, marks=pytest.mark.costly)]
)
def test_a_count_is_bounded_in_groups_and_in_the_pages_at_each(shards, groups, calls):
    count, rounds = count_of(shards, groups), []
    while requests := count.next_requests():
        rounds.append(Counter(int(key) % groups for _, key, _ in requests))
        count.on_results([FINISHED] * len(requests))
    assert count.count == shards and sum(map(len, rounds)) == calls
    assert max(map(len, rounds)) == min(groups, OPTIONS.max_groups)
    assert max(max(pages.values()) for pages in rounds) == OPTIONS.max_width


def test_a_group_with_large_shards_counts_one_page_at_a_time():
    count = count_of(10, 1)
    count.on_results([(0, pack_tally(False, key + b"\0", 1)) for _, key, _ in count.next_requests()])
    assert [key for _, key, _ in count.next_requests()] == [b"0\0"]


def test_the_progress_has_only_the_keys_below_its_position():
    reported = []
    count = count_of(3, 3, lambda *progress: reported.append(progress))
    for results in ([FINISHED, (0, pack_tally(False, b"00001x", 5)), FINISHED], [FINISHED]):
        count.next_requests()
        count.on_results(results)
    assert reported == [(1, b"00001"), (6, b"00001x"), (7, b"00002"), (8, b"")]


def test_a_count_fails_only_if_a_page_fails_that_has_waited_for_no_other():
    count = count_of(3, 1)
    _, second, _ = count.next_requests()
    count.on_results([FINISHED, Busy("quota"), FINISHED])
    assert count.next_requests() == [second]
    with pytest.raises(Busy):
        count.on_results([Busy("quota")])


def test_the_pieces_tile_a_range_even_if_the_shards_overlap():
    shards = [Shard(1, b"", b"t", 1), Shard(2, b"m", b"", 2)]
    assert list(pieces_of(shards, (b"c", b"x"))) == [((b"c", b"m"), 1), ((b"m", b"x"), 2)]


def test_probes_begin_after_a_few_empty_pages_and_are_bounded():
    assert [probe_count(pages) for pages in (3, 4, 10_000)] == [0, 16, OPTIONS.max_probes]


def test_a_watch_lists_nothing_if_a_later_part_of_its_range_is_denied():
    cut = CutSegment(WatchSegment(((b"", b""),), None, 1), interleaved(3, 1), 2)
    assert [part.ranges for part in cut.parts] == [((b"", b"00001"),), ((b"00001", b""),)]
    page = WatchUpdate(segments=(WatchSegment(cut.parts[0].ranges, WatchCursor(), 1),), reset=(b"", b"00001"))
    assert cut.successive_updates([page, WatchUpdate(is_denied=True)]) == [WatchUpdate(is_denied=True)]


@pytest.mark.parametrize("ranges", [((b"", b""),), ((b"", b"00001"), (b"00002", b""))])
def test_a_listing_continues_after_an_unfinished_shard_with_exactly_its_remaining_ranges(ranges):
    cut = CutSegment(WatchSegment(ranges, None, 1), interleaved(3, 1), 2)
    listed = WatchSegment(((b"", b"0"),), WatchCursor(), 1)
    page = WatchUpdate(segments=(listed, WatchSegment(((b"0", b"00001"),), None, 1)), reset=(b"", b"0"))
    (update,) = cut.successive_updates([page, WatchUpdate()])
    (_, first_end), *others = ranges
    assert update.segments == (listed, WatchSegment(((b"0", first_end), *others), None, 1))
    assert cut.finished_shards == 0


def test_only_a_long_scan_asks_for_larger_pages_and_never_for_more_than_its_limit():
    pages, limits = ScanPager(b"a", b"z", 9500, reverse=False, keys_only=False), []
    while (request := pages.next_request()) is not None:
        limits.append(frames.unpack_scan(request[2])[1])
        pages.on_page(frames.pack_page(False, b"b", [(b"a", b"")] * limits[-1]))
    assert limits == [1000, 1000, 1000, 1000, 4000, 1500]
