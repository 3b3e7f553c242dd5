"""What `load` checks before it writes several files, and how it resumes. The clerk is a double."""

import io
import json
from contextlib import nullcontext
from functools import partial

import pytest

from shardkv.admin.errors import Failed
from shardkv.admin.load_dump import Importer, LoadInput
from shardkv.client import Batch, ShardClerk, Unavailable
from shardkv.interchange.files import read_records
from shardkv.interchange.records import Columns
from shardkv.wire.kv.frames import Limits
from tests.doubles import double_of


def file_of(name, keys, value="v", **fields):
    lines = "".join(json.dumps({"key": key, "value": value, **fields}) + "\n" for key in keys)
    read = partial(read_records, columns=Columns.chosen(key="key", value="value"))
    return LoadInput(name, io.BytesIO(lines.encode()), read, b"")


class Target:
    """A cluster that takes keys and values of up to 4 bytes, and fails at the key "down"."""

    def __init__(self):
        self.keys, self.notes, self.passes = [], [], []

    def load(self, *files, after=0, needs_unique_keys=False):
        batch = double_of(Batch, put=self._put, execute=list)
        clerk = double_of(ShardClerk, limits=lambda: Limits(key_bytes=4, value_bytes=4), batch=lambda: batch)
        importer = Importer(lambda: nullcontext(clerk), self._progress, self.notes.append)
        return importer.load_files(files, after, needs_unique_keys)

    def _put(self, key, value, ttl):
        if key == b"down":
            raise Unavailable("no reply")
        self.keys.append(key)

    def _progress(self, verb, advice="", fraction=None):
        self.passes.append(verb)
        return nullcontext(lambda *_: None)


def test_a_file_at_the_clusters_limits_is_checked_only_once():
    target = Target()
    assert target.load(file_of("a.jsonl", ["1234"], "1234")) == 1
    assert target.passes == ["checked", "loaded"]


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
    assert target.load(*files) == 2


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
