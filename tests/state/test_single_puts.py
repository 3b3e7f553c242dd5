"""The fast path for single puts gives the replies, the state and the changes of the general path."""

from random import Random

import pytest

from shardkv.shardctrler.shard_map import Change, Move
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import APPEND, DELETE, NO_SESSION, PUT, WITH_TTL
from shardkv.wire.kv.ttl import pack_with_ttl
from shardkv.wire.sessions import MAX_SEQ_WINDOW
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import ONE, TWO, entry, learn, member

pytestmark = pytest.mark.costly


TWO_SHARDS = Change(1, moves=(Move(1, b"", b"m", None, ONE), Move(2, b"m", b"", None, ONE)))
ONE_LEAVES = Change(2, moves=(Move(2, b"m", b"", ONE, TWO),))


def merged_frames(rng: Random, count: int) -> list[bytes]:
    """Mostly new puts, among retries, other writes, misrouted keys, numbers out of range and late frames."""
    next_seq = dict.fromkeys([NO_SESSION, *(bytes([n]) * 16 for n in range(1, 5))], 5)
    result = []
    for _ in range(count):
        sections = []
        for session in rng.choices(list(next_seq), k=rng.randint(1, 6)):
            next_seq[session] += 1
            seq = next_seq[session] + rng.choice([0] * 20 + [-1, -2, -5, MAX_SEQ_WINDOW])
            key, value = rng.choice([b"a", b"b", b"x", b"y"]), rng.randbytes(rng.randrange(3))
            shard = (1 if key < b"m" else 2) if rng.random() < 0.95 else rng.randint(1, 3)
            kind = rng.choices([PUT, APPEND, DELETE, WITH_TTL], [20, 1, 1, 2])[0]
            value = pack_with_ttl(5000, PUT, value) if kind == WITH_TTL else value
            acked_below = next_seq[session] - rng.choice([0, 0, 3])
            sections.append(
                frames.pack_section(shard, session, acked_below, bytes([kind]), [seq], [key], [value])
            )
        issued_ms = 1000 if rng.random() < 0.05 else 5000
        frame = frames.pack_frame(frames.WRITE, 0, issued_ms, sections, version=frames.TTL_VERSION)
        result.append(commands.frame(frame, 1 << 20))
    return result


@pytest.mark.parametrize("seed", range(3))
def test_the_fast_path_agrees_with_the_general_one(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    writes = merged_frames(Random(seed), 300)
    history = [learn(TWO_SHARDS), commands.raise_level(LEVEL), *writes[:200], learn(ONE_LEAVES), *writes[200:]]
    entries = [entry(index, command) for index, command in enumerate(history, 1)]
    fast_puts, fast_path = list[int](), ShardMachine._apply_single_puts

    def counted(machine: ShardMachine, frame: bytes, header: frames.FrameHeader, used_ms: int) -> int:
        fast_puts.append(fast_path(machine, frame, header, used_ms))
        return fast_puts[-1]

    outcomes = []
    for path in (counted, lambda *_: 0):
        monkeypatch.setattr(ShardMachine, "_apply_single_puts", path)
        engine = MemoryEngine(SimDisk(Random(1)).open())
        machine = member(engine)
        machine.clock.ttl_ms = 100
        steps = [(machine.apply(entries[at : at + 3]), engine.dump()) for at in range(0, len(entries), 3)]
        loads = {
            shard: (load.writes, load.bytes_in, load.work, load.keys) for shard, load in machine.loads.items()
        }
        outcomes.append((steps, machine.change_buffer._items, machine.operations, loads))
    assert outcomes[0] == outcomes[1]
    assert sum(fast_puts) > 200
