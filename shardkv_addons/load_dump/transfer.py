"""Bulk import and export of keys. The file formats are in `shardkv_addons.load_dump`.

A load validates each file, or a copy of each pipe, before it writes anything, and then writes the records in
batches. It prepares and starts each batch while the previous one is in flight. A batch counts as loaded only
once all earlier ones are. So after a failure, all records up to a known line are loaded, and the error says how
to resume. A dump reads a snapshot, unless the user asks for a scan of the live keys.
"""

import os
import shlex
import shutil
import stat
import sys
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from io import BufferedRandom, UnsupportedOperation
from math import inf
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

from shardkv import (
    BadRequest,
    Busy,
    DeadlineExceeded,
    Entry,
    Limits,
    OutOfSpace,
    PermissionDenied,
    ShardClerk,
    ShardKVError,
    Snapshot,
    SnapshotExpired,
)
from shardkv.client._sync.snapshots import export_entries, take_snapshot
from shardkv.client.core.limits import HIGHEST_LIMITS
from shardkv.client.internal import PutBatch
from shardkv.wire.kv.entries import WireEntry
from shardkv.wire.util.files import replacing
from shardkv.wire.util.text import plural
from shardkv.wire.util.text_files import UnreadableText
from shardkv_addons.load_dump.distinct_keys import DistinctKeys
from shardkv_addons.load_dump.records import BadRecord, Record, Report, dumped_ttl
from shardkv_addons.load_dump.row_keys import RowKeys
from shardkv_addons.load_dump.spool import Extent, Spool
from shardkv_ops.admin.data.key_sample import KeySample
from shardkv_ops.admin.errors import Failed

BATCH_KEYS, BATCH_BYTES = 4096, 2 << 20  # A batch is sent once it has this many keys, or this many bytes.
# The cluster must apply this many batches within one timeout. With one, it would be idle between batches.
MAX_BATCHES_IN_FLIGHT = 2
# An interrupted load waits this long for each batch in flight, so that it can say exactly what was loaded.
INTERRUPT_WAIT_SECONDS = 0.5
# A smaller load fits into any disk's reserve, and does not ask the groups for their free space.
LARGE_LOAD_BYTES = 4 << 20
# A dump waits this long while others hold all snapshots, which is enough for abandoned ones to expire.
SNAPSHOT_WAIT_SECONDS = 120.0


# A context manager that yields a function, which is called with the number of keys processed so far.
Progress = AbstractContextManager[Callable[[int, bytes], None]]


class ProgressFactory(Protocol):
    """Creates the `Progress` of one pass over the keys. `cli/shared/progress.py` explains the arguments."""

    def __call__(
        self, verb: str, advice: str = "", fraction: Callable[[], float] | None = None
    ) -> Progress: ...


class Importer:
    """Loads files, or copies a Redis database. It checks the input before it connects to the cluster."""

    def __init__(
        self,
        open_clerk: Callable[[], AbstractContextManager[ShardClerk]],
        progress: ProgressFactory,
        notify: Callable[[str], None],
        make_room: Callable[[KeySample], None],
    ) -> None:
        """`make_room` runs before the first write of a large load, as in `pre_split.py`."""
        self.report = Report()  # The skipped keys, and the notes that have not been shown yet.
        self._open_clerk = open_clerk
        self._progress = progress
        self._notify = notify
        self._make_room = make_room

    def load_files(self, inputs: Sequence[LoadInput], after: int, needs_unique_keys: bool) -> int:
        """Load all inputs, and count their different keys. The first is skipped up to the line `after`."""
        keys = RowKeys() if needs_unique_keys else None
        sample = KeySample()

        def add_to_sample(batch: list[Record], after: int) -> None:
            for record in batch:
                if record.line > after:
                    sample.add(record.key, len(record.key) + len(record.value))

        with closing(Spool()) as spool:
            for position, source in enumerate(inputs):
                on_batch = partial(add_to_sample, after=0 if position else after)
                source.check(HIGHEST_LIMITS, self._checking(source), keys, spool, on_batch)
            return self._load_checked(inputs, after, sample)

    def _load_checked(self, inputs: Sequence[LoadInput], after: int, sample: KeySample) -> int:
        loaded = DistinctKeys()
        with self._open_clerk() as clerk:
            limits = clerk.limits()
            for source in inputs:
                if source.exceeds(limits):
                    # This fails, and names the first line that is too large.
                    source.check(limits, self._checking(source))
            if sample.total_bytes >= LARGE_LOAD_BYTES:
                self._make_room(sample)
            for position, source in enumerate(inputs):
                records = source.records_to_load(limits, self.report)
                if position == 0:
                    batches = BatchLoader(source.name, records, after)
                else:
                    remaining = [each.argument for each in inputs[position:]]
                    batches = BatchLoader(source.name, records, after=0, files=remaining)
                batches.load(clerk, self._progress("loaded", fraction=source.fraction_read))
                loaded.merge(batches.keys)
                if position == 0 and after and not batches.keys.count_records():
                    self.report.note(
                        f"warning: nothing of {source.name} was loaded, because `--after {after}` skips all of "
                        "it. Unless the earlier load was complete, check the number and the file"
                    )
                # The notes are shown now, because a later file may fail.
                for note in self.report.take_notes(source.name):
                    self._notify(note)
        count = loaded.count()
        if repeated := loaded.count_records() - count:
            records_have = plural(repeated, "record has", "records have")
            self.report.note(f"warning: {records_have} the same key as an earlier one, and the last one wins")
        return count

    def copy_from_redis(self, url: str, under: bytes) -> tuple[int, int]:
        """Copy the string keys of a Redis database. Returns the count of keys, and the database's number."""
        from shardkv_addons.load_dump.from_redis import RedisSource  # redis-py is optional.

        redis = RedisSource(url, self.report)
        with closing(redis), self._open_clerk() as clerk:
            sample = KeySample()
            for key, size in redis.sample_sizes():
                sample.add(under + key, size)
            if sample.total_bytes >= LARGE_LOAD_BYTES:
                self._make_room(sample)
            batches = BatchLoader(redis.name, redis.records(clerk.limits(), under), after=None)
            batches.load(clerk, self._progress("loaded"))
            return batches.keys.count(), redis.database

    def _checking(self, source: LoadInput) -> Progress:
        return self._progress("checked", ", and nothing was loaded", source.fraction_read)


class _Spooled(NamedTuple):
    """The result of parsing a whole file."""

    spool: Spool
    extents: list[Extent]
    report: Report


class LoadInput:
    """A file to load, or the copy of a pipe."""

    def __init__(
        self, name: str, stream: BinaryIO, read: Callable[..., Iterator[Record]], under: bytes
    ) -> None:
        """`read` is `read_records` with its options bound. `under` is a prefix for every key."""
        self.argument = name  # How a command line names this input.
        self.name = "standard input" if name == "-" else name
        self._stream, self._read, self._under = stream, read, under
        self._size = _size_of(stream)
        self._longest_key = self._longest_value = 0
        self._spooled: _Spooled | None = None
        self._extents_read = 0
        self.fraction_read = self._fraction_read if self._size else None

    def _fraction_read(self) -> float:
        if self._spooled is not None and self._extents_read:
            return self._extents_read / len(self._spooled.extents)
        return self._stream.tell() / self._size

    def records_to_load(self, limits: Limits, report: Report) -> Iterator[Record]:
        """Like `records`, but they come from the spool if `check` has stored all of them there."""
        if self._spooled is None or self.exceeds(limits):
            yield from self.records(limits, report)
            return
        for extent in self._spooled.extents:
            self._extents_read += 1
            yield from self._spooled.spool.read(extent)
        report.add(self._spooled.report)

    def records(self, limits: Limits, report: Report, keys: RowKeys | None = None) -> Iterator[Record]:
        """Yield the records from the start, checked against `limits`. Raises Failed, which names the line."""
        self._stream.seek(0)
        try:
            records = self._read(self._stream, self.name, report=report)
            if keys is not None:
                records = keys.checked(records, self.name)
            for record in records:
                try:
                    PutBatch.check(self._under + record.key if record.key else b"", record.value, limits)
                except ShardKVError as error:
                    raise BadRecord(record.line, str(error), record.unit) from None
                yield record.with_prefix(self._under)
        except UnreadableText as error:
            raise Failed(str(error)) from None
        except BadRecord as error:
            raise Failed(f"{self.name}, {error}") from None

    def check(
        self,
        limits: Limits,
        progress: Progress,
        keys: RowKeys | None = None,
        spool: Spool | None = None,
        on_batch: Callable[[list[Record]], None] = lambda batch: None,
    ) -> None:
        """Validate the whole file. Raises Failed.

        With `keys`, each record must have a key that no earlier record has had.
        """
        report = Report()
        records = self.records(limits, report, keys)
        spooled = None if spool is None else _Spooled(spool, [], report)
        checked = 0
        with progress as count:
            while batch := _next_batch(records, after=0):
                self._longest_key = max(self._longest_key, *[len(record.key) for record in batch])
                self._longest_value = max(self._longest_value, *[len(record.value) for record in batch])
                if spooled is not None and (extent := spooled.spool.add(batch)):
                    spooled.extents.append(extent)
                else:
                    spooled = None
                on_batch(batch)
                checked += len(batch)
                count(checked, b"")
        self._spooled = spooled

    def exceeds(self, limits: Limits) -> bool:
        """Whether `check` has seen a record that is too large."""
        return self._longest_key > limits.key_bytes or self._longest_value > limits.value_bytes


class _Position(NamedTuple):
    """How far a load has come."""

    records: int
    line: int  # The line of the last of these records.


class BatchLoader:
    """Loads the records of one source, batch by batch."""

    def __init__(
        self, name: str, records: Iterator[Record], after: int | None, files: Sequence[str] = ()
    ) -> None:
        """`after` is the last line to skip, or None if the source can only be read from its beginning.

        `files` are the arguments with which to resume, if they differ from those of this command.
        """
        self._name, self._records, self._after, self._files = name, records, after, files
        self._done = _Position(0, after or 0)  # All records up to here are loaded.
        self._sent = self._done  # No later record is loaded. Those between the two positions may be.
        # Each batch in flight has its end and its keys. The oldest is first.
        self._in_flight = deque[tuple[PutBatch, _Position, list[bytes]]]()
        self.keys = DistinctKeys()  # Those that are loaded.

    def load(self, clerk: ShardClerk, progress: Progress) -> None:
        """Load all records. Raises Failed, which says how to resume."""
        try:
            with progress as count:
                self._send_all(clerk, count)
        except Failed as error:
            cause = "interrupted:" if error.kind == "Interrupted" else f"{error};"
            raise Failed(f"{cause} {self._describe_progress()}", error.status, error.kind) from None
        except ShardKVError as error:
            summary = self._describe_progress(is_denied=isinstance(error, PermissionDenied))
            raise Failed.of(error, after=f"; {summary}") from None

    def _send_all(self, clerk: ShardClerk, count: Callable[[int, bytes], None]) -> None:
        try:
            while batch := self._read_batch():
                self._start(clerk, batch)
                self._wait(max_in_flight=MAX_BATCHES_IN_FLIGHT - 1)
                count(self._done.records, b"")
            self._wait(max_in_flight=0)
        except KeyboardInterrupt:
            with suppress(ShardKVError):
                self._wait(max_in_flight=0, seconds=INTERRUPT_WAIT_SECONDS)
            raise

    def _read_batch(self) -> list[Record]:
        try:
            return _next_batch(self._records, self._after or 0)
        except Failed, OSError:
            self._wait(max_in_flight=0)  # The batches before a bad record are still loaded.
            raise

    def _start(self, clerk: ShardClerk, batch: list[Record]) -> None:
        puts = [(record.key, record.value, record.ttl) for record in batch]
        self._sent = _Position(self._sent.records + len(batch), batch[-1].line)
        self._in_flight.append((PutBatch(clerk, puts), self._sent, [record.key for record in batch]))

    def _wait(self, max_in_flight: int, seconds: float = inf) -> None:
        """Wait for the oldest batches, for up to `seconds` each. Raises ShardKVError.

        A batch that has failed stays the oldest, so `_done` never passes it.
        """
        while len(self._in_flight) > max_in_flight:
            batch, end, keys = self._in_flight[0]
            if not batch.wait(seconds):
                return
            self.keys.add(keys)
            self._done = end
            self._in_flight.popleft()

    def _describe_progress(self, is_denied: bool = False) -> str:
        """Describe what has been loaded, and how to resume."""
        keys, line = self.keys.count(), self._done.line
        is_sending = self._sent != self._done
        if keys:
            more = ", and perhaps some more" if is_sending else ""
            loaded = f"{plural(keys, 'key')} of {self._name} {'was' if keys == 1 else 'were'} loaded{more}"
        else:
            loaded = f"{'perhaps a part' if is_sending else 'nothing'} of {self._name} was loaded"
        if is_denied:
            loaded += ". Loading needs a user who may write all keys of the input"
        if self._files:
            arguments = shlex.join(["--after", str(line), *self._files])
            return f"{loaded}. Earlier files are complete: resume with `{arguments}`"
        if self._after is not None and line:
            return f"{loaded}: `--after {line}` resumes after them"
        return f"{loaded}: repeat the command" if (keys or is_sending) and not is_denied else loaded


def _next_batch(records: Iterator[Record], after: int) -> list[Record]:
    batch, size = list[Record](), 0
    for record in records:
        if record.line > after:
            batch.append(record)
            size += len(record.key) + len(record.value)
            if len(batch) == BATCH_KEYS or size >= BATCH_BYTES:
                break
    return batch


def _size_of(stream: BinaryIO) -> int:
    """Return the size of a file in bytes, or 0 for a pipe. On Windows, even a pipe claims to be seekable."""
    if not stream.seekable():
        return 0
    with suppress(UnsupportedOperation):  # A stream in memory has no descriptor.
        if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            return 0
    size = stream.seek(0, os.SEEK_END)
    stream.seek(0)
    return size


@contextmanager
def _rereadable(stream: BinaryIO, name: str) -> Iterator[BinaryIO]:
    """Yield a file as it is, or a temporary copy of a pipe, which can be checked before it is loaded."""
    if _size_of(stream):
        yield stream
        return
    with ExitStack() as stack:
        try:
            # Only the raw file is closed, because closing the buffer would fail again on a full disk.
            raw = stack.enter_context(tempfile.TemporaryFile(buffering=0))
            copy = BufferedRandom(raw)
            shutil.copyfileobj(stream, copy)
            copy.flush()
        except OSError as error:
            raise Failed(
                f"nothing was loaded, because {name} cannot be copied to a temporary file ({error}): "
                "set TMPDIR to a directory with enough space, or load a file instead"
            ) from None
        yield copy


@contextmanager
def open_inputs(
    names: Sequence[str], read: Callable[..., Iterator[Record]], under: bytes
) -> Iterator[list[LoadInput]]:
    """Open the files to load, where "-" means standard input."""
    with ExitStack() as stack:
        inputs = []
        for name in names:
            stream = sys.stdin.buffer if name == "-" else stack.enter_context(Path(name).open("rb"))
            stream = stack.enter_context(_rereadable(stream, "standard input" if name == "-" else name))
            inputs.append(LoadInput(name, stream, read, under))
        yield inputs


@contextmanager
def open_output(file: Path | None) -> Iterator[BinaryIO]:
    """Open a file that appears atomically once it is complete. None and "-" mean standard output.

    Special files, such as named pipes, are written directly.
    """
    output: AbstractContextManager[BinaryIO]
    if file is None or str(file) in ("-", "/dev/stdout"):
        output = nullcontext(sys.stdout.buffer)
    elif (file.exists() and not file.is_file()) or file.match("/dev/fd/*"):
        output = file.open("ab")
    else:
        output = replacing(file)
    with output as stream:
        yield stream
        stream.flush()


def _wait_for_snapshot(clerk: ShardClerk, prefix: bytes, notify: Callable[[str], None]) -> Snapshot:
    try:
        return take_snapshot(clerk, prefix, None)
    except Busy as error:
        notify(f"waiting up to {SNAPSHOT_WAIT_SECONDS:g} s for a snapshot: {error}")
    return take_snapshot(clerk, prefix, SNAPSHOT_WAIT_SECONDS)


@contextmanager
def entries_to_dump(
    clerk: ShardClerk, prefix: bytes, wants_snapshot: bool, notify: Callable[[str], None]
) -> Iterator[Iterator[tuple[bytes, Entry | WireEntry]]]:
    """Yield the entries with `prefix`. Raises Failed if a snapshot is wanted, but cannot be taken.

    A snapshot stays open until the block ends, however slowly the entries are consumed.
    """
    if not wants_snapshot:
        yield clerk.scan_entries(prefix=prefix)
        return
    try:
        snapshot = _wait_for_snapshot(clerk, prefix, notify)
    except (BadRequest, Busy, DeadlineExceeded, OutOfSpace) as error:
        advice = "With --no-snapshot, the dump scans the live keys, and may show part of a transaction"
        raise Failed.of(error, "the dump got no snapshot: ", f". {advice}") from None
    with snapshot:
        try:
            yield export_entries(snapshot)
        except SnapshotExpired as error:
            # On a nearly full disk, a snapshot may hold no space, so a repeated dump would fail again.
            raise SnapshotExpired(f"{error}, or scan the live keys with --no-snapshot") from None


def dump_keys(
    entries: Iterator[tuple[bytes, Entry | WireEntry]],
    line_of: Callable[[bytes, bytes, float | None], str],
    write: Callable[[bytes], object],
    count: Callable[[int, bytes], None],
) -> tuple[int, int]:
    """Write one line for each entry. Returns the numbers of written keys and of skipped locks."""
    keys = locks = 0
    for key, entry in entries:
        if entry.is_lock:
            locks += 1
            continue
        write(line_of(key, entry.value, dumped_ttl(entry.ttl)).encode())
        keys += 1
        if keys % 1000 == 0:
            count(keys, b"")
    return keys, locks
