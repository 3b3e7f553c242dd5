"""The calls of `shardkv restore`: validates each step and chunk, and proposes it to the log."""

import asyncio
import hashlib
import hmac
from contextlib import suppress

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Replica
from shardkv.server.service import CallHandler, Service
from shardkv.state import commands, restore_steps
from shardkv.state.codec import table_from_pb
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.frames import Limits

# A table waits at most this long for the engine's compactions. The command's timeout must be longer.
INGEST_WAIT_SECONDS = 5.0
# A chunk waits at most this long for a lagging archiver. That slows a restore to about 1 MB/s, and stays within
# the command's timeouts.
ARCHIVER_WAIT_SECONDS = 5.0


class RestoreService(Service):
    """Serves the steps and the chunks of a restore."""

    def __init__(self, replica: Replica, machine: ShardMachine, limits: Limits) -> None:
        self._replica, self._machine, self._limits = replica, machine, limits
        self._table_order = asyncio.Lock()  # It keeps the tables in their order of arrival.

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.restore": self._on_step, "kv.restore_chunk": self._on_chunk}

    async def _on_step(self, payload: bytes) -> bytes:
        return ok_reply(await restore_step(self._replica, self._machine, payload))

    async def _on_chunk(self, payload: bytes) -> bytes:
        reply = await restore_chunk(self._replica, self._machine, payload, self._limits, self._table_order)
        return ok_reply(reply)


async def restore_step(replica: Replica, machine: ShardMachine, payload: bytes) -> bytes:
    """Apply a RestoreStep, and return a RestoreReply. Raises DecodeError, ValueError, RaftError."""
    step = pb.RestoreStep.FromString(payload)
    if step.kind == pb.RestoreStep.LOOK:
        await replica.read_barrier()
        locks = restore_steps.list_restore_locks(machine.ownership)
        locks.level = machine.level
        return locks.SerializeToString()
    if not step.run or (not step.generation and step.kind == pb.RestoreStep.BEGIN):
        raise ValueError("a step of a restore must name its run, and the first step also a generation")
    reply = await replica.propose(commands.restore(payload))
    # Concatenated messages are merged. The state machine cannot set this field, because engines may differ.
    has_tables = step.kind == step.BEGIN and machine.engine.has_tables
    return reply + pb.RestoreReply(has_tables=has_tables).SerializeToString()


async def restore_chunk(
    replica: Replica, machine: ShardMachine, payload: bytes, limits: Limits, table_order: asyncio.Lock
) -> bytes:
    """Apply a RestoreChunk, and return a RestoreReply. Raises DecodeError, ValueError, RaftError.

    Tables are checked concurrently. They queue at `table_order`, so that they are proposed in order of arrival.
    """
    table_data, packed = commands.split_table(payload)
    chunk = pb.RestoreChunk.FromString(packed)
    # A table may end with the largest page, and its index repeats keys.
    max_bytes = limits.frame_bytes * (2 if table_data else 1)
    if len(payload) > max_bytes:
        raise ValueError(f"the chunk has {len(payload)} bytes: it may have at most {max_bytes}")
    if table_data:
        checking = asyncio.create_task(_check_table(replica, machine, chunk, table_data))
        try:
            async with table_order:
                await checking
        finally:
            checking.cancel()
        command = commands.restore_chunk(chunk.SerializeToString())
        return await replica.propose(commands.with_table(table_data, command))
    if not hmac.compare_digest(hashlib.sha256(chunk.page).digest(), chunk.digest):
        raise ValueError(f"chunk {chunk.number} of shard {chunk.shard} does not match its digest")
    await _wait_for_archiver(replica)
    replica.check_space()
    return await replica.propose(commands.restore_chunk(packed))


async def _wait_for_archiver(replica: Replica) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(ARCHIVER_WAIT_SECONDS):
            while replica.is_leader and replica.backlog.has_lagging_reader:
                await replica.wait_for_ready()


async def _check_table(
    replica: Replica, machine: ShardMachine, chunk: pb.RestoreChunk, data: bytes | memoryview
) -> None:
    """Wait until a chunk's table can be ingested, and add its hash. Raises ValueError, RaftError.

    The table must have the first and the last key that it declares. The state machine compares those with the
    shard's range.
    """
    replica.check_leader()
    if not machine.engine.has_tables:
        raise ValueError("the group's leader does not accept tables: run the restore again")
    await _wait_for_archiver(replica)
    replica.check_space()
    await machine.engine.wait_for_ingest(INGEST_WAIT_SECONDS)
    with replica.guard_read():
        chunk.table.hash = await machine.engine.check_table(table_from_pb(chunk.table, data)) or b""
    if not chunk.table.hash:
        raise ValueError(f"the table in chunk {chunk.number} of shard {chunk.shard} is corrupt")
