"""Fuzzes every parser: it must reject the bytes with its own error, or parse them correctly.

Hypothesis generates the bytes, from scratch or by corrupting valid data.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from random import Random
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shardkv import shardkv_pb2 as pb
from shardkv.raft.errors import StorageError
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, Envelope, HardState, RequestVote
from shardkv.raft.transport import MalformedBatch, decode_batch, encode_batch
from shardkv.raft.wal import RecoveredLog, Wal, open_wal
from shardkv.server.reads.reader import Reader
from shardkv.server.writes.admission import Admission
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import APPEND, CAS_OP, DELETE, GET, PUT, SCAN_OP, Limits, MalformedFrame
from shardkv.wire.rpc.handshake import Hello, Welcome
from shardkv.wire.rpc.stream import CALL, RECORD, MalformedStream, Parser
from shardkv.wire.security.auth import Member
from shardkv_addons.backup.manifest import Damaged, Manifest
from tests.helpers.cases import examples
from tests.sim.environment.disk import SimDisk
from tests.sim.world import World, in_world
from tests.wire.raw_records import anonymous_hello, damage

LIMITS = Limits()
brief = settings(max_examples=examples(150), deadline=None, suppress_health_check=list(HealthCheck))


def garbage(sound: list[bytes]) -> st.SearchStrategy[bytes]:
    damaged = st.builds(damage, st.sampled_from(sound), st.integers(0, 1 << 32).map(Random))
    return st.one_of(st.binary(max_size=200), damaged)


def section(kinds: list[int], write: bool) -> bytes:
    keys = [b"key-%d" % n for n in range(len(kinds))]
    packed = {CAS_OP: frames.pack_cas(b"old", b"new"), SCAN_OP: frames.pack_scan(b"z", 7)}
    values = [packed.get(kind, b"" if kind in (GET, DELETE) else b"value") for kind in kinds]
    return frames.pack_section(
        1, b"s" * 16, 1, bytes(kinds), list(range(1, len(kinds) + 1)) if write else [], keys, values
    )


WRITES = frames.pack_frame(
    frames.WRITE, 1, 1000, [section([PUT, APPEND, DELETE, CAS_OP], True), section([PUT], True)]
)
READS = frames.pack_frame(frames.READ, 1, 0, [section([GET, GET], False), section([SCAN_OP, GET], False)])


@pytest.fixture
def machine() -> ShardMachine:
    """A group's state machine that serves all keys as shard 1."""
    machine = ShardMachine(1, MemoryEngine(SimDisk(Random(1)).open()))
    controller = ControllerMachine(SimDisk(Random(1)).open())
    requests = [
        ctl.AdminRequest(initialize=ctl.Initialize(shards=1)),
        ctl.AdminRequest(join=ctl.Join(groups=[ctl.Group(gid=1, addresses=["a:1"])]), session=b"s" * 16, seq=1),
    ]
    for index, request in enumerate(requests, 1):
        controller.apply([Entry(index, 1, EntryKind.COMMAND, bytes(16) + request.SerializeToString())])
    learn = pb.Learn(changes=[change.SerializeToString() for change in controller.changes_since(0, 10)])
    machine.ownership.record_registration(2)
    machine.apply([Entry(1, 1, EntryKind.COMMAND, bytes(16) + b"\2" + learn.SerializeToString())])
    return machine


@brief
@given(data=garbage([WRITES]))
def test_a_frame_that_passes_the_check_can_be_applied(machine: ShardMachine, data: bytes) -> None:
    """The leader checks only lengths, and then every replica must apply what the leader let through."""
    try:
        header = frames.check_frame(data, frames.WRITE, LIMITS)
    except MalformedFrame:
        return
    frames.only_deletes(data)
    admission = None
    if not header.plain:
        admission = Admission(data, header, LIMITS, True)
        if admission.frame is None:
            frames.unpack_reply(admission.reply(0, None, lambda shard: None))
            return
        whole, data = data, admission.frame
        assert frames.check_frame(data, frames.WRITE, LIMITS).plain or frames.CAS_OP in data
    index = machine.applied.index + 1
    command = bytes(16) + b"\1" + (1 << 20).to_bytes(4, "little") + data
    (reply,) = machine.apply([Entry(index, 1, EntryKind.COMMAND, command)])
    _, sections = frames.unpack_reply(reply)
    assert len(sections) == frames.read_header(data).sections
    if admission is not None:
        _, merged = frames.unpack_reply(admission.reply(0, reply, lambda shard: None))
        assert len(merged) == frames.read_header(whole).sections
    machine.ownership.check()


@brief
@given(data=garbage([READS]))
def test_a_read_that_passes_the_check_can_be_served(machine: ShardMachine, data: bytes) -> None:
    try:
        frames.check_frame(data, frames.READ, LIMITS)
    except MalformedFrame:
        return
    frames.unpack_reply(read_frame(machine, data))


def read_frame(machine: ShardMachine, frame: bytes) -> bytes:
    return asyncio.run(Reader(machine, nullcontext).read(frame))


def refuses(read: Callable[[bytes], Any], *errors: type[Exception]) -> Callable[[bytes], None]:
    """`read` succeeds, or raises one of the errors that it documents."""

    def run(data: bytes) -> None:
        try:
            read(data)
        except errors:
            pass

    return run


def whole_stream(data: bytes) -> None:
    parser = Parser()
    for start in range(0, len(data), 7):
        parser.feed(data[start : start + 7])
        if parser.hello() is not None:
            break
    parser.feed(data[start + 7 :] if data else b"")
    for kind, _, method, payload in parser.records():
        assert kind in (1, 2, 3) and len(method) <= 64 and len(payload or b"") <= len(data)


RAFT_BATCH = encode_batch(
    "c",
    1,
    "a:1",
    [
        Envelope(1, 2, 3, AppendEntries(4, 2, (Entry(5, 3, EntryKind.COMMAND, b"data"),), 4, 9)),
        Envelope(1, 2, 3, RequestVote(True, 5, 3, False)),
    ],
)
STREAM = anonymous_hello("c") + RECORD.pack(CALL, 1, 7, 5) + b"kv.read" + b"12345"
REPLY = frames.pack_reply(
    5,
    [
        frames.pack_results(b"\0\1", [b"v", b""]),
        frames.pack_section_rejection(frames.SectionStatus.WRONG_GROUP, 2, ["a:1"]),
    ],
)
PARSERS = {
    "stream": (STREAM, refuses(whole_stream, MalformedStream)),
    "mail": (RAFT_BATCH, refuses(lambda data: decode_batch("c", 1, data), MalformedBatch)),
    "reply": (REPLY, refuses(frames.unpack_reply, MalformedFrame)),
    "page": (frames.pack_page(False, b"c", [(b"k", b"v")]), refuses(frames.unpack_page, MalformedFrame)),
    "answer": (b"\1text", refuses(parse_reply, ValueError)),
    "membership": (Membership.of({1: "a:1"}).encode(), refuses(Membership.decode, ValueError)),
    "hello": (Hello(bytes(32), name="n", dialled="a:1").encode(), refuses(Hello.decode, MalformedStream)),
    "welcome": (
        Welcome(bytes(32), Member("c", 1, 2), bytes(32)).encode(),
        refuses(Welcome.decode, MalformedStream),
    ),
    "users": (Accounts(3, True).encode(), refuses(Accounts.decode, DecodeError, ValueError)),
    "manifest": (Manifest("i", "c", 1, 2).encode(), refuses(lambda data: Manifest.decode("n", data), Damaged)),
}


@pytest.mark.costly
@pytest.mark.parametrize("name", PARSERS)
@pytest.mark.hypothesis  # The plugin does not see the inner `given`.
def test_a_parser_succeeds_or_raises_a_documented_error(name: str) -> None:
    sound, run = PARSERS[name]

    @brief
    @given(data=garbage([sound]))
    def scenario(data: bytes) -> None:
        run(data)

    run(sound)
    scenario()


ADMIN = ctl.AdminRequest(
    session=b"s" * 16, seq=1, issued_ms=5, join=ctl.Join(groups=[ctl.Group(gid=1, addresses=["a:1"])])
).SerializeToString()
USER = ctl.AdminRequest(
    session=b"s" * 16, seq=2, set_user=ctl.SetUser(name="n", create=True, role="admin", prefixes=[b"p"])
).SerializeToString()


NO_MEMBERS = [
    b"",
    b"[]",
    b"\xff",
    b'{"voters": 3}',
    b'{"voters": {}}',
    b'{"voters": {"x": "a:1"}}',
    b'{"voters": {"1": "no port"}}',
    b'{"voters": {"0": "a:1"}}',
    b'{"voters": {"99999999999999999999": "a:1"}}',
    b'{"voters": {"1": "a:1"}, "learners": {"1": "a:1"}}',
    b'{"voters": {"1": "a:1"}, "disks": {"1": "11112222333344445"}}',
    b'{"voters": {"1": "a:1"}, "made_for": {"voters": {"1": 1}}}',
]


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_servers_reply_to_any_bytes(world: World) -> None:
    """A call with any bytes gets a reply with a code. It causes no exception, and the cluster keeps working."""
    rng = Random(7)
    sound = {
        "ctl.admin": [ADMIN, USER],
        "kv.write": [WRITES],
        "kv.read": [READS],
        "raft.members": [
            b'{"voters": {"1": "a"}}',
            b'{"voters": 3}',
            b'{"voters": {"x": "a"}}',
            b'{"voters": {}}',
        ],
        "kv.transfer": [b"2", b"x", b""],
        "ctl.transfer": [b"2", b"x", b""],
        "kv.raise_level": [b"5", b"-1", b"256", b"x", b""],
        "ctl.raise_level": [b"5", b"-1", b"256", b"x", b""],
        "kv.undecided": [b"", b"00-1"],
        "kv.view": [pb.ViewRequest(id=9, cursor=b"k").SerializeToString()],
        "kv.log": [pb.LogRequest(after=3).SerializeToString()],
        "shard.pull": [pb.PullRequest(shard=1, epoch=1, gid=1, joined=2, level=LEVEL).SerializeToString()],
        "ctl.claim": [ctl.Claim(gid=1, incarnation=7, joined=2).SerializeToString()],
    }
    methods = [
        *sound,
        "kv.any",
        "kv.stale",
        "shard.serves",
        "shard.waiters",
        "shard.reads",
        "node.relay",
        "node.forward",
        "ctl.query",
        "ctl.changes",
        "ctl.accounts",
        "no.such",
    ]
    for process in (world.of(0)[0], world.of(1)[0]):
        assert process.server is not None
        for turn in range(1500):
            method = rng.choice(methods)
            base = rng.choice(sound.get(method, [b""]))
            data = damage(base, rng) if rng.random() < 0.8 else rng.randbytes(rng.randrange(60))
            if method == "raft.members":
                data = rng.choice(NO_MEMBERS)
            if method == "ctl.changes":
                data = b"" if turn % 2 else b"\xff"  # Otherwise the call might wait for a minute.
            code, _ = parse_reply(await asyncio.wait_for(process.server.handle(method, data), 40))
            assert code in Code and not (code is Code.OK and method == "raft.members"), data
    world.check_failures()
    clerk = world.clerk()
    await clerk.put(b"after", b"it")
    assert await clerk.get(b"after") == b"it"


# ---- The WAL


def log_of(disk: SimDisk, seed: int) -> list[Entry]:
    """A log of several segments on `disk`, and the entries in it."""
    rng = Random(seed)
    entries = [Entry(n, 1, EntryKind.COMMAND, rng.randbytes(rng.randrange(60))) for n in range(1, 41)]

    async def write() -> None:
        wal, _ = await open_wal(disk.open(), Random(seed), 700)
        position = 0
        while position < len(entries):
            count = rng.randrange(1, 4)
            await wal.append(HardState(1, 1), entries[position : position + count])
            position += count
        wal.close()

    asyncio.run(write())
    return entries


@brief
@given(seed=st.integers(0, 1 << 32))
def test_a_corrupt_log_is_rejected_or_is_a_prefix_of_what_was_written(seed: int) -> None:
    """The log never has an entry that was not written, and never a gap."""
    rng = Random(seed)
    disk = SimDisk(Random(1))
    entries = log_of(disk, seed % 5)
    name = rng.choice(sorted(disk.files))
    disk.put(name, damage(disk.files[name], rng))

    async def read() -> tuple[Wal, RecoveredLog]:
        return await open_wal(disk.open(), Random(1), 700)

    try:
        wal, recovered = asyncio.run(read())
    except StorageError:
        return
    wal.close()
    assert recovered.base_index == 0 and recovered.entries == entries[: len(recovered.entries)]
    if name != max(disk.files):
        assert len(recovered.entries) == len(entries), "only the last segment may have a torn end"


def test_the_valid_frames_are_accepted(machine: ShardMachine) -> None:
    """Otherwise the tests above would prove nothing."""
    frames.check_frame(WRITES, frames.WRITE, LIMITS)
    frames.check_frame(READS, frames.READ, LIMITS)
    command = bytes(16) + b"\1" + (1 << 20).to_bytes(4, "little") + WRITES
    (reply,) = machine.apply([Entry(2, 1, EntryKind.COMMAND, command)])
    assert [section.status for section in frames.unpack_reply(reply)[1]] == [frames.SectionStatus.OK] * 2
    (first, _) = frames.unpack_reply(read_frame(machine, READS))[1]
    assert first.values[0] == b"value"
