"""Builds the commands of a restore, and applies them to one state machine."""

from shardkv import shardkv_pb2 as pb
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv import frames
from tests.addons.backup.restoring import Pairs
from tests.state.one_machine import entry

BEGIN, BEAT, SEAL, END = pb.RestoreStep.BEGIN, pb.RestoreStep.BEAT, pb.RestoreStep.SEAL, pb.RestoreStep.END


def step(kind: pb.RestoreStep.Kind, run: str = "a", **fields: object) -> bytes:
    message = pb.RestoreStep(kind=kind, shard=1, run=run, **fields)  # type: ignore[arg-type]
    return commands.restore(message.SerializeToString())


def chunk(number: int, pairs: Pairs, run: str = "a", page: bytes | None = None) -> bytes:
    if page is None:
        page = frames.pack_page(True, b"", [(layout.data_key(key), value) for key, value in pairs])
    message = pb.RestoreChunk(shard=1, run=run, number=number, page=page)
    return commands.restore_chunk(message.SerializeToString())


def outcome(machine: ShardMachine, index: list[int], command: bytes) -> int:
    index[0] += 1
    reply = machine.apply([entry(index[0], command)])[0]
    return pb.RestoreReply.FromString(reply).outcome
