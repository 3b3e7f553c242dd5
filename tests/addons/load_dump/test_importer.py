"""What `load` checks before it writes several files, and how it resumes. The clerk is a double."""

import io
import json
import shutil
import tempfile
from contextlib import closing, nullcontext
from functools import partial
from random import Random
from unittest.mock import patch

import pytest

from shardkv.client import PermissionDenied, ShardClerk, Unavailable
from shardkv.client.core.runtime.waiting import LoopCall, Wakeup
from shardkv.client.internal import PutBatch
from shardkv.wire.kv.frames import Limits
from shardkv_addons.load_dump import spool
from shardkv_addons.load_dump import transfer as load_dump
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.records import Columns, Record, Report
from shardkv_addons.load_dump.transfer import BatchLoader, Importer, LoadInput
from shardkv_ops.admin.data.key_sample import MAX_KEYS, KeySample
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared.progress import counting_keys
from tests.doubles import double_of


def file_of(name, keys, value="v", **fields):
    lines = "".join(json.dumps({"key": key, "value": value, **fields}) + "\n" for key in keys)
    read = partial(read_records, columns=Columns.chosen(key="key", value="value"))
    return LoadInput(name, io.BytesIO(lines.encode()), read, b"")


def started_batch(error=None, block=lambda seconds: True):
    batch = PutBatch.__new__(PutBatch)
    batch._call = call = LoopCall(None, None)
    call.ended, call.result = double_of(Wakeup, block=block), lambda: error
    return batch


class Target:
    """A cluster that takes keys and values of up to 4 bytes, and fails at the key "down"."""

    def __init__(self):
        self.keys, self.notes, self.passes, self.samples = [], [], [], []

    def load(self, *files, after=0, needs_unique_keys=False):
        clerk = double_of(ShardClerk, limits=lambda: Limits(key_bytes=4, value_bytes=4))
        importer = Importer(lambda: nullcontext(clerk), self._progress, self.notes.append, self.samples.append)
        with patch.object(load_dump, "PutBatch", side_effect=self._start_batch, check=PutBatch.check):
            count = importer.load_files(files, after, needs_unique_keys)
        self.notes += importer.report.notes
        return count

    def _start_batch(self, clerk, puts):
        keys = [key for key, _, _ in puts]
        if b"down" in keys:
            return started_batch(Unavailable("no reply"))
        self.keys += keys
        return started_batch()

    def _progress(self, verb, advice="", fraction=None):
        self.passes.append(verb)
        return nullcontext(lambda *_: None)


def test_a_file_at_the_clusters_limits_is_checked_only_once():
    target = Target()
    assert target.load(file_of("a.jsonl", ["1234"], "1234")) == 1
    assert target.passes == ["checked", "loaded"]
    assert not target.samples, "a small load does not ask for the free space"


def test_a_large_load_makes_room_for_the_records_that_it_will_write(monkeypatch):
    monkeypatch.setattr(load_dump, "LARGE_LOAD_BYTES", 1000)
    target = Target()
    target.load(file_of("a.jsonl", ["old"] * 900 + ["new"] * 900), file_of("b.jsonl", ["two"] * 900), after=900)
    (sample,) = target.samples
    assert set(sample.keys) == {b"new", b"two"} and sample.total_bytes == pytest.approx(7200, rel=0.1)


@pytest.mark.parametrize("sizes", [(100, 100), (10, 30), (1, 1 << 20), (64, 64, 64, 64)])
def test_a_sample_is_bounded_and_has_the_shares_of_alternating_prefixes(sizes):
    sample = KeySample()
    for _ in range(20_000):
        for prefix, size in enumerate(sizes):
            sample.add(b"%d" % prefix, size)
    assert len(sample.keys) <= MAX_KEYS and sample.total_bytes == pytest.approx(20_000 * sum(sizes), rel=0.05)
    assert sample.keys.count(b"0") / len(sample.keys) == pytest.approx(sizes[0] / sum(sizes), abs=0.05)


@pytest.mark.parametrize(("key", "value"), [("12345", "v"), ("k", "12345")])
def test_nothing_is_loaded_if_a_later_file_exceeds_the_clusters_limits(key, value):
    target = Target()
    with pytest.raises(Failed, match=r"b\.jsonl, line 1: .*5 bytes"):
        target.load(file_of("a.jsonl", ["a"]), file_of("b.jsonl", [key], value))
    assert not target.keys


def test_two_files_may_share_a_key_unless_keys_must_be_unique():
    target, files = Target(), [file_of("a.jsonl", ["k"]), file_of("b.jsonl", ["k"])]
    with pytest.raises(Failed, match=r"the key 'k' is also in line 1 of a\.jsonl"):
        target.load(*files, needs_unique_keys=True)
    assert not target.keys
    assert target.load(*files) == 1


def test_a_load_reports_its_keys_and_the_records_that_repeat_one(monkeypatch):
    monkeypatch.setattr(load_dump, "BATCH_KEYS", 2)
    target = Target()
    assert target.load(file_of("a.jsonl", "abca"), file_of("b.jsonl", "bd")) == 4
    assert target.notes == ["warning: 2 records have the same key as an earlier one, and the last one wins"]
    with pytest.raises(Failed, match=r"1 key of a\.jsonl was loaded, and perhaps some more: `--after 2`"):
        target.load(file_of("a.jsonl", ["a", "a", "down"]))


def test_after_skips_lines_only_in_the_first_file():
    target = Target()
    assert target.load(file_of("a.jsonl", ["a1", "a2"]), file_of("b.jsonl", ["b1", "b2"]), after=1) == 3
    assert target.keys == [b"a2", b"b1", b"b2"]


def test_a_failure_names_the_remaining_files_and_keeps_the_notes_on_earlier_ones():
    target = Target()
    with pytest.raises(Failed, match=r"resume with `--after 0 b\.jsonl c\.jsonl`"):
        target.load(
            file_of("a.jsonl", ["a"], colour="red"), file_of("b.jsonl", ["down"]), file_of("c.jsonl", ["c"])
        )
    (note,) = target.notes
    assert "a.jsonl were ignored" in note and "colour" in note


@pytest.mark.parametrize(
    ("keys", "after", "warnings"), [("ab", 1, 0), ("ab", 2, 1), ("ab", 9, 1), ("", 1, 1), ("", 0, 0)]
)
def test_after_warns_if_it_skips_the_whole_first_file(keys, after, warnings):
    target = Target()
    target.load(file_of("a.jsonl", keys), file_of("b.jsonl", "c"), file_of("empty.jsonl", ""), after=after)
    assert len(target.notes) == warnings and b"c" in target.keys
    assert all(note.startswith("warning: nothing of a.jsonl was loaded") for note in target.notes)


# ---- Batches in flight


def load_batches(batches, after=0, end=None):
    """Load one record for each of these started batches. Then the source raises `end`."""

    def records():
        yield from (Record(line, b"%d" % line, b"v", None) for line in range(1, len(batches) + 1))
        if end is not None:
            raise end

    with patch.object(load_dump, "BATCH_KEYS", 1), patch.object(load_dump, "PutBatch", side_effect=batches):
        loader = BatchLoader("it", records(), after)
        loader.load(None, counting_keys("loaded"))
    return loader.keys.count()


def test_a_load_keeps_two_batches_in_flight():
    started_at_each_wait = []

    def block(seconds):
        started_at_each_wait.append(load_dump.PutBatch.call_count)
        return True

    assert load_batches([started_batch(block=block)] * 4) == 4
    assert started_at_each_wait == [2, 3, 4, 4]


def hang_until_interrupted(seconds):
    if seconds > load_dump.INTERRUPT_WAIT_SECONDS:
        raise KeyboardInterrupt
    return False


APPLIED, HANGING = started_batch(), started_batch(block=hang_until_interrupted)
FAILED, DENIED = started_batch(Unavailable("no reply")), started_batch(PermissionDenied("not this prefix"))
ONE_OR_MORE = "1 key of it was loaded, and perhaps some more"


@pytest.mark.parametrize(
    ("batches", "after", "end", "message"),
    [
        ([HANGING, APPLIED], 0, None, "interrupted: perhaps a part of it was loaded"),
        ([APPLIED, HANGING], 0, None, f"interrupted: {ONE_OR_MORE}: `--after 1` resumes"),
        ([APPLIED, HANGING], None, None, f"interrupted: {ONE_OR_MORE}: repeat the command"),
        ([APPLIED, APPLIED], 0, KeyboardInterrupt, "interrupted: 2 keys of it were loaded: `--after 2`"),
        ([APPLIED, FAILED], 0, KeyboardInterrupt, f"interrupted: {ONE_OR_MORE}: `--after 1`"),
        ([APPLIED, FAILED, APPLIED], 0, None, f"no reply.*{ONE_OR_MORE}: `--after 1`"),
        ([APPLIED, APPLIED], 0, Failed("bad line"), "bad line; 2 keys of it were loaded: `--after 2`"),
        ([APPLIED, FAILED], 0, Failed("bad line"), f"no reply.*{ONE_OR_MORE}: `--after 1`"),
        ([DENIED], None, None, "needs a user who may write all keys of the input$"),
    ],
)
def test_a_load_resumes_at_the_first_batch_that_is_not_known_to_be_applied(batches, after, end, message):
    with pytest.raises(Failed, match=message):
        load_batches(batches, after, end)


# ---- The spool


def random_file(chance):
    """Plain records, or an export with all that a report can have."""
    if chance.random() < 0.5:
        entries = [{"key": "YQ==", "lease": chance.randrange(2), "mod_revision": 1} for _ in range(9)]
        return json.dumps({"header": {}, "kvs": entries, "more": True}).encode()
    rows = [f" {chance.random()},é{number},{chance.choice(['', 0.5, 7])},x\n" for number in range(9)]
    return "".join(["key,value,ttl,expires\n", *rows]).encode()


@pytest.mark.parametrize("seed", range(12))
def test_files_have_the_same_records_and_reports_however_many_fit_into_the_spool(seed, monkeypatch):
    monkeypatch.setattr(load_dump, "BATCH_KEYS", 2)
    monkeypatch.setattr(spool, "MAX_BYTES", 250 * seed)
    chance, read = Random(seed), partial(read_records, columns=Columns.chosen("key", "value"))
    files = [LoadInput("it", io.BytesIO(random_file(chance)), read, b"under/") for _ in range(4)]
    report, expected = Report(), Report()
    with closing(spool.Spool()) as shared:
        for file in files:
            file.check(Limits(), counting_keys("checked"), spool=shared)
        for file in files:
            assert list(file.records_to_load(Limits(), report)) == list(file.records(Limits(), expected))
            assert vars(report) == vars(expected) and file.fraction_read() == 1


def test_the_progress_of_a_spooled_file_begins_again(monkeypatch):
    monkeypatch.setattr(load_dump, "BATCH_KEYS", 1)
    file = file_of("a.jsonl", "ab")
    with closing(spool.Spool()) as shared:
        file.check(Limits(), counting_keys("checked"), spool=shared)
        assert [file.fraction_read() for _ in file.records_to_load(Limits(), Report())] == [0.5, 1]


class FullDisk(io.BytesIO):
    def write(self, data):
        return super().write(data[:-1])


@pytest.mark.parametrize(
    ("obstacle", "passes"),
    [
        (nullcontext(), 1),
        (patch.object(spool, "MAX_BYTES", 10), 2),
        (patch.object(shutil, "disk_usage", return_value=shutil.disk_usage(".")._replace(free=200)), 2),
        (patch.object(tempfile, "gettempdir", side_effect=FileNotFoundError), 2),
        (patch.object(tempfile, "TemporaryFile", lambda buffering: FullDisk()), 2),
    ],
)
def test_a_file_is_parsed_again_only_if_the_spool_has_no_room(obstacle, passes):
    target, file = Target(), file_of("a.jsonl", "ab")
    with obstacle, patch.object(file, "records", wraps=file.records) as parse:
        target.load(file)
    assert (target.keys, parse.call_count) == ([b"a", b"b"], passes)
