"""The adapter for the Redis proxy."""

from typing import Any

import redis

from bench.wide.addresses import HOST, TIMEOUT_SECONDS, Site
from bench.wide.data import ROOT, Pairs

LOCK_TTL_SECONDS = 15


def name_of(key: bytes) -> bytes:
    return key.removeprefix(ROOT)


class ViaRedis:
    def __init__(self, site: Site) -> None:
        self._redis: Any = redis.Redis(HOST, site.redis_port, socket_timeout=TIMEOUT_SECONDS)

    def close(self) -> None:
        self._redis.close()

    def get(self, key: bytes) -> bytes:
        return self._redis.get(name_of(key))

    def multi_get(self, keys: list[bytes]) -> list[bytes]:
        return self._redis.mget(map(name_of, keys))

    def list_keys(self, prefix: bytes) -> int:
        return len(self._redis.keys(name_of(prefix) + b"*"))

    def put(self, key: bytes, value: bytes) -> None:
        self._redis.set(name_of(key), value)

    def put_ttl(self, key: bytes, value: bytes, ttl: int) -> None:
        self._redis.set(name_of(key), value, ex=ttl)

    def delete(self, key: bytes) -> None:
        self._redis.delete(name_of(key))

    def incr(self, key: bytes) -> int:
        return self._redis.incr(name_of(key))

    def read_modify_write(self, key: bytes, value: bytes) -> None:
        def replace(pipeline: Any) -> None:
            assert pipeline.get(name_of(key))
            pipeline.multi()
            pipeline.set(name_of(key), value)

        self._redis.transaction(replace, name_of(key))

    def atomic(self, pairs: Pairs) -> None:
        self._redis.mset({name_of(key): value for key, value in pairs})

    def batch(self, pairs: Pairs) -> None:
        pipeline = self._redis.pipeline(transaction=False)
        for key, value in pairs:
            pipeline.set(name_of(key), value)
        pipeline.execute()

    def lock(self, name: bytes) -> None:
        with self._redis.lock(name_of(name), timeout=LOCK_TTL_SECONDS):
            pass
