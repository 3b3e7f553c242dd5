"""Tests how an `InMemoryMachine` saves, receives and recovers its state, and the file format that it uses."""

from random import Random

import pytest

from shardkv.raft.errors import CorruptState, StorageError
from shardkv.raft.machine import (
    FORMAT_VERSION,
    MAGIC,
    META,
    QUARANTINED_STATE_FILE,
    STATE_FILE,
    InMemoryMachine,
    StateFile,
    check_level,
)
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.wire.util.checked_file import MAX_VERSION, UnsupportedVersion, pack_file, unpack_file
from tests.sim.checks.raft_files import check_state, pack_state
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time


class TextMachine(InMemoryMachine):
    """A machine whose state is a text. Only a newer version can load the text "newer"."""

    def __init__(self, disk):
        super().__init__(disk.open())
        self.text = ""
        self.dumps = 0
        self.recover()

    def set_text(self, index, text):
        self.text = text
        self._applied = SnapshotMeta(index, 1)

    def dump(self):
        self.dumps += 1
        return self.text.encode()

    def load(self, data):
        check_level(2 if data == b"newer" else 1, newest=1, owner="the text's")
        self.text = data.decode()


@pytest.fixture
def disk():
    return SimDisk(Random(1))


def state(index, data):
    return pack_state(SnapshotMeta(index, 1), data)


async def receive(machine, index, data):
    sink = machine.open_sink(SnapshotMeta(index, 1))
    await sink.write(state(index, data))
    await sink.finish()
    return sink


# ---- The state file


@pytest.mark.parametrize("text", ["", "saved"])
@in_virtual_time
async def test_a_state_is_saved_once_and_recovered_with_its_position_and_size(disk, text):
    machine = TextMachine(disk)
    machine.set_text(5, text)
    assert await machine.flush() == 5
    assert await machine.flush() == 5
    disk.crash()
    recovered = TextMachine(disk)
    assert (recovered.text, recovered.applied) == (text, machine.applied)
    assert recovered.size_bytes == machine.size_bytes == disk.size
    assert await recovered.flush() == 5
    assert (machine.dumps, recovered.dumps) == (1, 0)


@in_virtual_time
async def test_a_snapshot_is_durable_before_it_is_installed_but_counts_only_afterwards(disk):
    machine = TextMachine(disk)
    machine.set_text(5, "ours")
    sink = await receive(machine, 9, b"theirs")
    assert (machine.text, await machine.flush()) == ("ours", 5)
    assert disk.kept == {STATE_FILE: state(9, b"theirs")}
    machine.install(SnapshotMeta(9, 1), sink)
    assert (machine.text, await machine.flush()) == ("theirs", 9)


@pytest.mark.parametrize("index", [4, 5])
@in_virtual_time
async def test_a_snapshot_that_is_not_newer_leaves_the_state_file_alone(disk, index):
    disk.put(STATE_FILE, state(5, b"ours"))
    await receive(TextMachine(disk), index, b"theirs")
    assert disk.files == {STATE_FILE: state(5, b"ours")}


def test_a_check_loads_the_state_into_a_copy_and_shows_it_to_the_observer(disk):
    machine = TextMachine(disk)
    checked = []
    machine.on_checked = lambda copy: checked.append(copy.text)
    check_state(machine, b"theirs")
    with pytest.raises(ValueError, match="cannot be read"):
        check_state(machine, b"\xff")
    assert (machine.text, checked) == ("", ["theirs"])


@pytest.mark.parametrize(
    ("file", "error", "reason"),
    [
        (pack_file(MAGIC, FORMAT_VERSION, bytes(META.size - 1)), CorruptState, "cut short"),
        (state(5, b"\xff"), CorruptState, "cannot be read"),
        (state(5, b"newer"), StorageError, "start the newer version"),
        (pack_file(MAGIC, FORMAT_VERSION - 1), StorageError, "start the old version"),
    ],
    ids=["no position", "invalid state", "newer level", "older format"],
)
def test_an_unusable_state_is_corrupt_unless_another_version_wrote_it(disk, file, error, reason):
    disk.put(STATE_FILE, file)
    with pytest.raises(StorageError, match=reason) as raised:
        TextMachine(disk)
    assert raised.type is error


@in_virtual_time
async def test_the_quarantine_keeps_the_oldest_state_and_each_step_may_be_repeated(disk):
    store = StateFile(disk.open(), lambda: TextMachine(disk))
    for data in (b"oldest", b"later"):
        disk.put(STATE_FILE, data)
        await store.quarantine()
        await store.quarantine()
        assert disk.kept == {QUARANTINED_STATE_FILE: b"oldest"}
    await store.delete_quarantined()
    await store.delete_quarantined()
    assert disk.kept == {}


# ---- The checksummed format


@pytest.mark.parametrize("contents", [b"", b"contents"])
def test_a_file_that_is_truncated_extended_or_changed_anywhere_is_corrupt(contents):
    file = pack_file(MAGIC, 2, contents)
    assert unpack_file(MAGIC, 2, file) == contents
    truncated = [file[:end] for end in range(len(file))]
    flipped = [file[:at] + bytes([file[at] ^ 1]) + file[at + 1 :] for at in range(len(file))]
    for corrupt in [*truncated, *flipped, file + b"\0"]:
        with pytest.raises(ValueError) as raised:
            unpack_file(MAGIC, 2, corrupt)
        assert raised.type is not UnsupportedVersion


@pytest.mark.parametrize(
    ("magic", "version", "error"),
    [
        (MAGIC, 0, ValueError),
        (MAGIC, 1, UnsupportedVersion),
        (MAGIC, MAX_VERSION - 1, UnsupportedVersion),
        (MAGIC, MAX_VERSION, ValueError),
        (b"SKVOTHER", 1, ValueError),
    ],
)
def test_another_version_needs_the_right_magic_and_a_plausible_number(magic, version, error):
    with pytest.raises(ValueError) as raised:
        unpack_file(MAGIC, 2, pack_file(magic, version, b"contents"))
    assert raised.type is error
