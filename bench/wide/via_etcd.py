"""The adapter for etcd, which calls its leader. Each job takes the fewest calls that etcd's defaults allow."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from bench.vs_etcd.etcd_client import COMPARE_MOD_REVISION, COMPARE_VALUE, EtcdClient
from bench.wide.addresses import Site
from bench.wide.data import Pairs, end_of

# etcd's default limits for a transaction are 128 operations and 1.5 MiB.
MAX_OPERATIONS = 128
MAX_VALUES_BYTES = 1_000_000
LOCK_LEASE_SECONDS = 24 * 3600  # The lease outlasts the run, so it needs no renewal.


class ViaEtcd:
    def __init__(self, site: Site) -> None:
        self._client = EtcdClient(site.leader, None)
        self._call = self._client.call
        self.get, self.put, self.close = self._client.get, self._client.put, self._client.close

    def multi_get(self, keys: list[bytes]) -> list[bytes]:
        values = []
        for first in range(0, len(keys), MAX_OPERATIONS):
            reads = [{"range": {"key": key}} for key in keys[first : first + MAX_OPERATIONS]]
            values += [each.range.kvs[0].value for each in self._call("Txn", success=reads).responses]
        return values

    def scan(self, start: bytes, end: bytes, keys: int) -> int:
        return len([(kv.key, kv.value) for kv in self._call("Range", key=start, range_end=end).kvs])

    def list_keys(self, prefix: bytes) -> int:
        return len(
            [kv.key for kv in self._call("Range", key=prefix, range_end=end_of(prefix), keys_only=True).kvs]
        )

    def count(self, prefix: bytes) -> int:
        return self._call("Range", key=prefix, range_end=end_of(prefix), count_only=True).count

    def put_ttl(self, key: bytes, value: bytes, ttl: int) -> None:
        """A key that expires at a time of its own needs a lease of its own."""
        self._call("Put", key=key, value=value, lease=self._client.grant_lease(ttl))

    def _put_if(self, key: bytes, value: bytes, /, **comparison: Any) -> bool:
        put = {"put": {"key": key, "value": value}}
        return self._call("Txn", compare=[{"key": key, **comparison}], success=[put]).succeeded

    def cas(self, key: bytes, expected: bytes, value: bytes) -> bool:
        return self._put_if(key, value, target=COMPARE_VALUE, value=expected)

    def delete(self, key: bytes) -> None:
        self._call("DeleteRange", key=key)

    def read_modify_write(self, key: bytes, value: bytes) -> None:
        (found,) = self._call("Range", key=key).kvs
        self._put_if(key, value, target=COMPARE_MOD_REVISION, mod_revision=found.mod_revision)

    def atomic(self, pairs: Pairs) -> None:
        self._call("Txn", success=[{"put": {"key": key, "value": value}} for key, value in pairs])

    def batch(self, pairs: Pairs) -> None:
        step = min(MAX_OPERATIONS, MAX_VALUES_BYTES // len(pairs[0][1]))
        for first in range(0, len(pairs), step):
            self.atomic(pairs[first : first + step])

    def delete_prefix(self, prefix: bytes) -> int:
        return self._call("DeleteRange", key=prefix, range_end=end_of(prefix)).deleted

    @contextmanager
    def watch(self, prefix: bytes) -> Iterator[Callable[[bytes], None]]:
        def wait_for(key: bytes) -> None:
            while all(event.kv.key != key for event in next(replies).events):
                pass

        with self._client.watch(prefix, end_of(prefix)) as replies:
            yield wait_for

    @cached_property
    def _lease(self) -> int:
        return self._client.grant_lease(LOCK_LEASE_SECONDS)

    def holding(self, name: bytes) -> Any:
        return self._client.lock(name, self._lease)

    def lock(self, name: bytes) -> float:
        with self.holding(name):
            return time.perf_counter()
