"""Prefetches what committed entries will read, before a leader or a follower applies them (`raft/applier.py`).

This only chooses when entries are applied, and how many together. Neither affects the state.

An entry's data is two timestamps (`STAMP`), followed by a command (`state/commands.py`). Three kinds matter:

    FRAME           A batch of clients' operations (`wire/kv/frames.py`). `state/read_sets.py` predicts its
                    *items*, the engine keys that it reads, and `range_prefetch.py` loads the ranges it scans.
    TICK            Advances the time for TTLs, and expires the keys that are due (`state/expiry.py`).
    COPY_SESSIONS   Scans a page of session entries after a split or a merge. It is not prefetched.

A run of consecutive entries is prefetched and applied together. Items are loaded only while the prefetcher
(`storage/prefetch.py`) is *active*, because it has seen a slow read. Otherwise a few are timed. A key is
*retained* if the change log records its changes, each with the previous value.
"""

import asyncio
import re
from collections.abc import Iterator, Sequence

from shardkv import shardkv_pb2 as pb
from shardkv.raft import STAMP, Entry, EntryKind
from shardkv.server.range_prefetch import KINDS_WITH_RANGES, prefetch_ranges
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.state.read_sets import WriteSampler, items_of_section
from shardkv.storage.prefetch import TRIAL_KEYS
from shardkv.wire.kv import frames

FRAME_OFFSET = STAMP.size + commands.FRAME_HEADER.size  # Where the frame begins in an entry's data.
FIRST_HEAD = frames.MAGIC + bytes([frames.FIRST_VERSION])  # A frame of the first version begins with this.
# No further entry joins a prefetch of this many items, so that they stay in the cache until they are read.
MAX_ITEMS = 1024
# Entries with fewer bytes have too few operations to be sampled for slow reads.
MIN_SAMPLED_BYTES = TRIAL_KEYS * frames.WRITE_BYTES


def prefetch_entries(  # Hot path: runs per batch of entries.
    machine: ShardMachine, entries: Sequence[Entry]
) -> tuple[int, asyncio.Future[None] | None]:
    """Return how many of the entries to apply next, and what to await before that, if anything. Implements
    `raft.applier.Prepare`.
    """
    prefetcher = machine.engine.prefetcher
    if _kind_of(entries[0]) == commands.TICK:
        return 1, _prefetch_tick(machine, entries[0])
    count = _run_length(entries) if len(entries) > 1 else 1
    if not prefetcher.is_active:
        # Reads have been fast so far. Time a few of them, which activates the prefetcher if they are slow.
        size = len(entries[0].data) if count == 1 else sum([len(entry.data) for entry in entries[:count]])
        if size < MIN_SAMPLED_BYTES:
            return count, None
        prefetcher.sample(_sample(entries[:count], machine.expiry.any_ttls, machine.change_log.held_prefixes))
        if not prefetcher.is_active:
            return count, _with_ranges(machine, entries[:count], None)
    items = list[bytes]()
    for at, entry in enumerate(entries[:count]):
        if len(items) >= MAX_ITEMS:
            count = at
            break
        if _kind_of(entry) == commands.FRAME:
            _add_items_of_frame(machine, entry, items)
    loading = prefetcher.load(prefetcher.cold_keys(items), is_urgent=True)
    return count, _with_ranges(machine, entries[:count], loading)


def _add_items_of_frame(machine: ShardMachine, entry: Entry, items: list[bytes]) -> None:
    """Add the engine's keys that applying the entry will read."""
    retained = machine.change_log.held_prefixes
    for section in frames.unpack_sections(entry.data[FRAME_OFFSET:]):
        items.append(layout.session_key(section.shard, section.session))
        items += items_of_section(section, machine.expiry.any_ttls)
        if retained:  # The change log records the previous value of each retained key.
            items += [layout.data_key(key) for key in section.keys if key.startswith(retained)]


def _with_ranges(
    machine: ShardMachine, entries: Sequence[Entry], loading: asyncio.Future[None] | None
) -> asyncio.Future[None] | None:
    """Extend `loading` by the ranges that these entries will scan."""
    found = [
        entry.data[FRAME_OFFSET:]
        for entry in _without_first_version(entries)
        if _kind_of(entry) == commands.FRAME and _may_scan(entry, KINDS_WITH_RANGES)
    ]
    return prefetch_ranges(machine, found, loading) if found else loading


def _kind_of(entry: Entry) -> int:
    """The kind of the entry's command, or 0 if it has none."""
    return entry.data[STAMP.size] if entry.kind is EntryKind.COMMAND else 0


def _run_length(entries: Sequence[Entry]) -> int:
    """How many entries may be applied without a look at the clock.

    The run ends before a tick, whose keys depend on the entries before it. It ends after an entry that may
    scan, because threads cannot prefetch a scan. The state machine commits its batch at such entries anyway.
    """
    for entry in _without_first_version(entries):
        at = entry.index - entries[0].index
        kind = _kind_of(entry)
        if kind == commands.TICK:
            return at
        if kind == commands.COPY_SESSIONS or (kind == commands.FRAME and _may_scan(entry)):
            return at + 1
    return len(entries)


def _without_first_version(entries: Sequence[Entry]) -> list[Entry]:
    """Leave out the frames of the first version, such as plain puts. None of their operations scans."""
    return [
        entry
        for entry in entries
        if not (entry.data.startswith(FIRST_HEAD, FRAME_OFFSET) and entry.data[STAMP.size] == commands.FRAME)
    ]


def _may_scan(entry: Entry, kinds: re.Pattern[bytes] = frames.SCANNING_KINDS) -> bool:
    """Whether the entry's frame has one of these kinds."""
    return frames.has_kind(entry.data[FRAME_OFFSET:], kinds)


def _sample(entries: Sequence[Entry], any_ttls: bool, retained: tuple[bytes, ...]) -> Iterator[bytes]:
    """A few of the keys that the entries will read."""
    sampler = WriteSampler()
    for entry in entries:
        if _kind_of(entry) == commands.FRAME:
            yield from sampler.items(entry.data, any_ttls, FRAME_OFFSET, retained)


def _prefetch_tick(machine: ShardMachine, entry: Entry) -> asyncio.Future[None] | None:
    """Load the expiry entries of the keys that are due, and their values, whose sizes the engine samples.

    The entries that the tick's sweep of stale timers reads are loaded too.
    """
    prefetcher = machine.engine.prefetcher
    command = entry.data[STAMP.size :]
    tick = pb.Tick.FromString(command[1:])  # The first byte is the command's kind.
    passed_ms = tick.passed_ms + (commands.elapsed_in(command) or 0)
    if not prefetcher.is_active:
        # Each due key needs two reads. If there are enough for a trial, time those of the last one.
        min_keys = TRIAL_KEYS // 2
        due = machine.expiry.keys_due(passed_ms, min_keys)
        for key in due[min_keys - 1 :]:
            prefetcher.sample((layout.expiry_key(key), layout.data_key(key)))
        if tick.sweep_timers:
            prefetcher.sample(machine.expiry.sweep.next_reads(TRIAL_KEYS))
        if not prefetcher.is_active:
            return None
    keys = machine.expiry.keys_due(passed_ms, tick.most_keys)
    items = [*map(layout.expiry_key, keys), *map(layout.data_key, keys)]
    items += machine.expiry.sweep.next_reads(tick.sweep_timers)
    loading = prefetcher.load(prefetcher.cold_keys(items), is_urgent=True)
    if loading is not None:
        machine.tick_began_ms = machine.now_ms()  # The wait counts towards the duration of the tick.
    return loading
