"""A state machine whose time the test controls, for keys that expire."""

from random import Random

from shardkv.state import commands
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import PREPARE_FULL, PUT, SETTLE, WITH_TTL, Status
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    ParticipantStatus,
    Prepare,
    ResolveAction,
    pack,
    pack_prepare,
    pack_resolve,
)
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, entry, learn, member, write


class Group:
    """The state machine of a group that serves all keys."""

    def __init__(self, level: int = LEVEL) -> None:
        self.machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        self.seq = 0
        self.do(learn(CREATED))
        self.do(commands.raise_level(level))

    def do(self, command: bytes) -> bytes:
        (reply,) = self.machine.apply([entry(self.machine.applied.index + 1, command)])
        return reply

    def write(self, kind: int, key: bytes, value: bytes = b"") -> Status:
        self.seq += 1
        (section,) = frames.unpack_reply(self.do(write(self.seq, kind, key, value)))[1]
        return Status(section.statuses[0])

    def send_to_participant(self, kind: int, key: bytes, value: bytes) -> None:
        """Send a request to a participant of a cross-group transaction."""
        section = frames.pack_section(1, b"t" * 16, 0, bytes([kind]), [1], [key], [value])
        frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.version_for(bytes([kind])))
        self.do(commands.frame(frame, 1 << 20))

    def put(self, key: bytes, ttl_ms: int, value: bytes = b"1") -> None:
        assert self.write(WITH_TTL, key, pack_with_ttl(ttl_ms, PUT, value)) is Status.OK

    def pass_time(self, ms: int, max_keys: int = 200) -> bool:
        """Advance the counted time by ticks. Returns whether more keys may be due."""
        has_more = False
        for _ in range(ms // 500):
            has_more = self.do(commands.tick(500, max_keys)) == b"1"
        return has_more

    def keys(self) -> list[bytes]:
        return [item[1:] for item in self.machine.engine.keys(b"d", b"e")]

    def expiry_items(self) -> list[bytes]:
        """The expiry entries and timers that remain in the engine."""
        return list(self.machine.engine.keys(b"x", b"z"))


class TimedGroup(Group):
    """A group whose entries carry the elapsed time, as those of a leader at level 3 do."""

    def __init__(self) -> None:
        self.elapsed_ms, self.history = 0, list[bytes]()
        super().__init__()

    def do(self, command: bytes) -> bytes:
        if self.machine.expiry.is_exact and (pieces := commands.with_elapsed(b"", command, self.elapsed_ms)):
            command, self.elapsed_ms = b"".join(pieces), 0
        self.history.append(command)
        return super().do(command)

    def tick(self, after_ms: int = 0, max_keys: int = 200) -> list[bytes]:
        """Returns the keys that are left."""
        self.elapsed_ms += after_ms
        self.do(commands.tick(0, max_keys))
        return self.keys()


def prepared(number: int, body: Body) -> bytes:
    return pack_prepare(Prepare(1000, ParticipantList(number, ((b"a", b"z"), (b"zz", b"zz\0"))), pack(body)))


def send_to_participant(group: Group, number: int, kind: int, value: bytes) -> bytes:
    """Send a prepare or resolve request. Returns the reply's status and the participant's status."""
    section = frames.pack_section(1, b"t" * 16, 0, bytes([kind]), [number], [b"a"], [value])
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.TTL_VERSION)
    (reply,) = frames.unpack_reply(group.do(commands.frame(frame, 1 << 20)))[1]
    return reply.statuses + reply.values[0]


def votes_yes(group: Group, number: int, body: Body) -> bool:
    return send_to_participant(group, number, PREPARE_FULL, prepared(number, body)) == bytes(
        [Status.OK, ParticipantStatus.YES]
    )


def commit(group: Group, number: int) -> None:
    send_to_participant(group, number, SETTLE, pack_resolve(ResolveAction.COMMIT, 1000))
