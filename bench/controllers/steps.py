"""The CPU time of each kind of work on a controller's event loop: its longest iteration, and the total."""

import asyncio
import gc
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from bench.controllers.state import USERS, apply, join_of, next_entry, prefix_of
from shardkv.raft.catch_up.snapshot import StreamOptions
from shardkv.raft.interfaces import Directory
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.queries.map_replies import MapReplies
from shardkv.shardctrler.queries.reply_pacer import ReplyPacer
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.util.steps import run_in_steps


@asynccontextmanager
async def measured(name: str) -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    began = last = time.thread_time()
    longest = 0.0

    def on_iteration() -> None:
        nonlocal last, longest, timer
        now = time.thread_time()
        longest = max(longest, now - last)
        last = now
        timer = loop.call_later(0.001, on_iteration)

    timer = loop.call_later(0, on_iteration)
    yield
    timer.cancel()
    ended = time.thread_time()
    longest = max(longest, ended - last)
    print(f"{name:<52} {1000 * longest:8.1f} ms {1000 * (ended - began):8.0f} ms", flush=True)


async def measure_queries(machine: ControllerMachine) -> None:
    replies = MapReplies(machine, ReplyPacer())

    async def query(**fields: Any) -> None:
        assert await replies.reply(pb.QueryRequest(**fields), may_shed=False)

    async with measured("the first query"):
        await query(latest=True)
    apply(machine, split=pb.SplitShard(shard=1, key=b"m"))
    async with measured("a query after a change"):
        await query(latest=True)
    async with measured(f"queries of {USERS:,} users at once"):
        await asyncio.gather(*(query(latest=True, sight=[prefix_of(user)]) for user in range(USERS)))
    async with measured("a query of the previous configuration"):
        await query(num=machine.config.num - 1)
    async with measured("an export for a backup"):
        (await run_in_steps(machine.export())).SerializeToString()
    async with measured("a full garbage collection"):
        gc.collect()


async def measure_snapshots(machine: ControllerMachine) -> None:
    async with measured("taking a snapshot"):
        await machine.flush()
    apply(machine, pin=pb.Pin(shard=1, pinned=True))
    async with measured("opening a snapshot for a follower"):
        source = await machine.open_snapshot()
    async with measured(f"receiving and installing its {source.size / 1e6:.0f} MB"):
        sink = machine.open_sink(source.meta)
        chunk_bytes = StreamOptions().chunk_bytes
        for offset in range(0, source.size, chunk_bytes):
            await sink.write(await source.read(offset, chunk_bytes))
            await asyncio.sleep(0)
        await sink.finish()
        machine.install(source.meta, sink)


async def measure_commands(machine: ControllerMachine, scratch: Directory) -> None:
    """Each change is also applied by the state machine of the group that joins in the first one."""
    gid = len(machine.config.groups) + 1
    group = ShardMachine(gid, MemoryEngine(scratch))

    def apply_at_group(command: bytes) -> None:
        group.apply([Entry(group.applied.index + 1, 1, EntryKind.COMMAND, STAMP.pack(1, 0) + command)])

    apply_at_group(commands.begin(incarnation=1))
    apply_at_group(commands.registered(incarnation=1, joined=machine.config.num + 1))
    third = range(gid + 1, gid + 1 + gid // 3)
    operations: dict[str, dict[str, Any]] = {
        "a join of one group": {"join": join_of(range(gid, gid + 1))},
        "a split": {"split": pb.SplitShard(shard=1, key=b"a")},
        "a merge": {"merge": pb.MergeShard(shard=1)},
        "a move": {"move": pb.MoveShard(shard=1, gid=gid)},
        "a leave of one group": {"leave": pb.Leave(gids=[1])},
        f"a join of {len(third)} groups": {"join": join_of(third)},
        f"a leave of {len(third)} groups": {"leave": pb.Leave(gids=third)},
    }
    for name, operation in operations.items():
        async with measured(name):
            preparation = machine.preparation(next_entry(machine, **operation))
            if preparation is not None:
                await run_in_steps(preparation)
            apply(machine, **operation)
        (change,) = machine.history.page(machine.config.num - 1, limit=1)
        async with measured(f"    its {len(change):,} bytes at each group's replicas"):
            apply_at_group(commands.learn([change]))
        assert group.ownership.config_num == machine.config.num
