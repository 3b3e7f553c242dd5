"""Random logs of a group with two-phase commit participants, and the state machine's results for them.

`python -m tests.state.histories` prints a digest for each log. An older version must print the same in its own
tree.
"""

from hashlib import blake2b
from random import Random

from shardkv.shardctrler.shard_map import Change, Move, Split
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.storage.engine import Engine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, PREPARE, PREPARE_FULL, PUT, SETTLE, WITH_TTL
from shardkv.wire.kv.transactions import (
    PREPARE_HEADER,
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    fingerprint,
    pack_prepare,
    pack_resolve,
)
from shardkv.wire.kv.ttl import pack_ttl, pack_with_ttl
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, ONE, TWO, entry, learn, member

SEEDS = range(6)
Operation = tuple[int, int, bytes, bytes]  # The number, kind, key and value.
KEYS = [b"k%02d" % number for number in range(40)]
VALUES = [b"", b"1", b"y" * 250, b"x" * 300]
SPLIT = Change(2, split=Split(1, b"k20", 2, 1))
MIGRATION = Change(2, moves=(Move(1, b"", b"", ONE, TWO),))
ENTRIES = 70
SESSION_MS = 900  # The session TTL is less than the time between the oldest participants and the first entry.


def body_of(rng: Random, engine: Engine, is_full: bool) -> Body:
    """A random transaction, in which most expectations are true and most writes are puts."""
    read = rng.sample(KEYS, rng.randrange(2))
    seen = [engine.get(layout.data_key(key)) if rng.random() < 0.9 else b"other" for key in read]
    kinds = [PUT] * 18 + [DELETE, APPEND]
    writes = [(rng.choice(kinds), key, rng.choice(VALUES)) for key in rng.sample(KEYS, rng.randrange(3))]
    if is_full:
        writes = [(WITH_TTL, key, pack_with_ttl(2000, PUT, value)) for _, key, value in writes]
    expected = [
        (key, None if value is None else fingerprint(value)) for key, value in zip(read, seen, strict=True)
    ]
    return Body(tuple(expected), (), tuple(writes) or ((PUT, KEYS[0], b"1"),))


def prepare_request(rng: Random, engine: Engine, number: int, kind: int) -> Operation:
    """A random prepare request, which is occasionally malformed."""
    body = body_of(rng, engine, kind == PREPARE_FULL)
    whole = ParticipantList(
        rng.choice([number] * 9 + [number + 1]), ((body.keys[0], body.keys[-1] + b"\0"), (b"y", b"z"))
    )
    issued_ms = rng.choice([0] + [1000 + number // 8] * 9 + [1100 + number // 8])
    value = pack_prepare(Prepare(issued_ms, whole, transactions.pack(body)))
    if rng.random() < 0.03:
        value = value[: PREPARE_HEADER.size] + b"\7" + value[PREPARE_HEADER.size + 1 :]  # Corrupt a length.
    return number, kind, body.keys[0], value[: rng.choice([len(value)] * 30 + [20, 40, len(value) - 1])]


def resolve_request(rng: Random, number: int, key: bytes) -> Operation:
    action = rng.choice([ResolveAction.COMMIT] * 12 + list(ResolveAction))
    return number, SETTLE, key, rng.choice([pack_resolve(action, 1000)] * 30 + [b"", b"\1"])


def history(seed: int) -> list[bytes]:
    """The replies of one machine to random entries, with digests of its state and its change buffer after
    each.
    """
    rng, outputs = Random(seed), list[bytes]()
    engine = member(MemoryEngine(SimDisk(Random(1)).open())).engine
    machine = ShardMachine(1, engine, SESSION_MS)
    machine.apply([entry(1, learn(CREATED)), entry(2, commands.raise_level(seed % 2))])
    waiting: dict[bytes, list[Operation]] = {b"a" * 16: [], b"b" * 16: []}
    for index in range(3, ENTRIES):
        sections = []
        for session, before in waiting.items():
            kinds = [PREPARE] * 5 + [PREPARE_FULL] * (seed % 2)
            again = 8 * index - rng.randrange(1, 16)
            numbers = again, *range(8 * index, 8 * index + rng.randrange(1, 8))
            new = [prepare_request(rng, machine.engine, number, rng.choice(kinds)) for number in numbers]
            some = [resolve_request(rng, number, key) for number, _, key, _ in before] + new
            some += rng.sample(some, rng.randrange(2))
            before[:] = [*before, *new][-12:]
            seqs, kinds, keys, values = zip(*some, strict=True)
            acked = 8 * (index - rng.choice([2, 3, 9]))
            shard = rng.choice([1, 1, 2]) if index > ENTRIES // 2 and seed % 3 == 1 else 1
            sections.append(
                frames.pack_section(shard, session, max(0, acked), bytes(kinds), seqs, keys, values)
            )
        written = [
            (PUT, b"1"),
            (PUT, b"2"),
            (WITH_TTL, pack_with_ttl(1000, PUT, b"1")),
            (EXPIRE, pack_ttl(3000)),
        ]
        kind, value = rng.choice(written if seed % 2 else written[:2])
        sections.append(
            frames.pack_section(1, b"w" * 16, index - 1, bytes([kind]), [index], [rng.choice(KEYS)], [value])
        )
        frame = frames.pack_frame(frames.WRITE, 0, 1000, sections, 1000 + index, 3 + seed % 2)
        changes = index == ENTRIES // 2 and seed % 3
        command = learn(SPLIT if seed % 3 == 1 else MIGRATION) if changes else commands.frame(frame, 1 << 20)
        if seed % 2 and index % 7 == 0:
            command = commands.tick(1000, 2)
        outputs += machine.apply([entry(index, command)])
        for state in (
            engine.scan(b"", b"\xff"),
            machine.change_buffer.changes_after([(b"", b"")], index - 1, 0, 1 << 20).changes,
        ):
            outputs.append(blake2b(repr(list(state)).encode()).digest())
        if rng.random() < 0.1:
            machine = ShardMachine(1, engine, SESSION_MS)
    return outputs


def digest(outputs: list[bytes]) -> str:
    return blake2b(b"".join(outputs)).hexdigest()[:16]


if __name__ == "__main__":
    print(*(digest(history(seed)) for seed in SEEDS))
