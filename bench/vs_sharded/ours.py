"""shardkv with its default settings, except that it does not balance by itself."""

import asyncio
from collections.abc import Coroutine
from contextlib import closing
from math import inf
from random import Random
from typing import Any, TypeVar

import psutil

import shardkv
from bench.live import LiveCluster, in_background
from bench.vs_sharded.cases import MOVING, OWNERS
from bench.vs_sharded.store import CALL_SECONDS, Store, wait_until
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Shard
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.status import request_status

GIDS = (1, 2)

T = TypeVar("T")


class Shardkv(Store):
    """It calls the controllers directly, because the start of a command would count as part of the move."""

    def start(self) -> str:
        self._live = self._stack.enter_context(LiveCluster(groups=2, shards=1, controllers=1))
        self._processes = [psutil.Process(each.pid) for each in self._live.cluster().processes]
        self._clerk = self._stack.enter_context(self._live.clerk(CALL_SECONDS))
        self._start_loop()
        self._run(self._connect())
        for prefix in list(OWNERS)[1:]:
            split = pb.SplitShard(shard=self._shard_of(prefix).id, key=prefix.encode())
            self._run(self._controller.admin(pb.AdminRequest(split=split), CALL_SECONDS))
        for prefix, group in OWNERS.items():
            self._move(prefix, GIDS[group])
        return shardkv.__version__

    def _start_loop(self) -> None:
        """The connections must answer pings between our calls too, so their loop has a thread."""
        self._loop = self._stack.enter_context(closing(asyncio.new_event_loop()))
        self._stack.callback(in_background(self._loop.run_forever))
        self._stack.callback(self._loop.call_soon_threadsafe, self._loop.stop)

    def _run(self, call: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()

    async def _connect(self) -> None:
        self._dialer = TcpDialer(login=self._live.operator)
        self._stack.callback(lambda: self._run(self._dialer.close()))
        self._controller = ControllerClient(self._live.controllers, self._dialer, Random())

    def load(self, group: int, pairs: dict[str, bytes]) -> None:
        with self._clerk.batch() as batch:
            for key, value in pairs.items():
                batch.put(key, value, ttl=self.case.ttl_seconds)

    def put(self, key: str, value: bytes) -> None:
        self._clerk.put(key, value, ttl=self.case.ttl_seconds)

    def get(self, key: str) -> bytes | None:
        return self._clerk.get(key)

    def has_ttl(self, key: str) -> bool:
        return self._clerk.ttl(key) not in (None, inf)

    def count(self) -> int:
        return self._clerk.count(prefix=MOVING)

    def move_to(self, group: int) -> None:
        self._move(MOVING, GIDS[group])

    def is_settled(self) -> bool:
        shard = self._shard_of(MOVING)
        for gid in GIDS:
            expected = "SERVING" if gid == shard.gid else "ABSENT"
            addresses = self._live.cluster().addresses("group", gid)
            if any(self._state_at(address, shard) != expected for address in addresses):
                return False
        return True

    def _shard_of(self, prefix: str) -> Shard:
        return self._run(self._controller.query(None, CALL_SECONDS)).lookup(prefix.encode())

    def _move(self, prefix: str, gid: int) -> None:
        shard = self._shard_of(prefix)
        if shard.gid != gid:
            move = pb.MoveShard(shard=shard.id, gid=gid)
            self._run(self._controller.admin(pb.AdminRequest(move=move), CALL_SECONDS))
        leader = self._live.leader(gid).address
        wait_until(lambda: self._state_at(leader, shard) == "SERVING", "the shard to move")

    def _state_at(self, address: str, shard: Shard) -> str:
        status = self._run(request_status(self._dialer, address, "kv.status", CALL_SECONDS))
        return status.shards[shard.id].state if shard.id in status.shards else "ABSENT"
