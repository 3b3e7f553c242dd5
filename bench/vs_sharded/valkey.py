"""Valkey Cluster with atomic slot migration, which its manual recommends from version 9 on.

Valkey keeps all data in memory, and ends a move without waiting for the target's replicas.
See https://valkey.io/topics/atomic-slot-migration/.
"""

from typing import Any

from redis import Redis
from redis.exceptions import MovedError

from bench.live import free_port_base
from bench.vs_sharded.cases import MOVING, OWNERS
from bench.vs_sharded.store import CALL_SECONDS, HOST, REPLICAS, Store, wait_until

SLOTS = 16384
NODES = 2 * REPLICAS
MAX_REDIRECTS = 1000
SETTINGS = {
    "bind": HOST,
    "cluster-enabled": "yes",
    "appendonly": "yes",
    "save": "",  # The append-only file makes snapshots needless.
    "repl-diskless-sync-delay": "0",
    # The manual advises a limit that has room for all writes during a migration.
    "client-output-buffer-limit": "replica 0 0 0",
}
BACKGROUND_WORK = ("aof_rewrite_in_progress", "aof_rewrite_scheduled", "lazyfree_pending_objects")


class Valkey(Store):
    """As in shardkv, a put returns once it is on the disks of two replicas."""

    programs = ("valkey-server",)
    syncs_each_put = True

    def start(self) -> str:
        first_port = free_port_base(2 * NODES)
        first_bus_port = first_port + NODES
        nodes = [self._start_node(first_port + number, first_bus_port + number) for number in range(NODES)]
        self._groups = nodes[:REPLICAS], nodes[REPLICAS:]
        self._primaries = [group[0] for group in self._groups]
        self._route = self.owner  # The group to which the callers send.

        slots = {prefix: _cluster(nodes[0], "KEYSLOT", prefix) for prefix in OWNERS}
        self._slot = slots[MOVING]
        first_slots = {slots[prefix] for prefix, group in OWNERS.items() if group == 0}
        _cluster(self._primaries[0], "ADDSLOTS", *first_slots)
        _cluster(self._primaries[1], "ADDSLOTS", *set(range(SLOTS)) - first_slots)
        for node in nodes[1:]:
            _cluster(node, "MEET", HOST, first_port, first_bus_port)
        wait_until(lambda: all(b"cluster_state:ok" in _cluster(node, "INFO") for node in nodes), "the cluster")
        for primary, *replicas in self._groups:
            for replica in replicas:
                _replicate(primary, replica)
        return nodes[0].info()["valkey_version"]

    def _start_node(self, port: int, bus_port: int) -> Redis:
        sync_policy = "always" if self.syncs_each_put else "everysec"
        settings = SETTINGS | {"port": str(port), "cluster-port": str(bus_port), "appendfsync": sync_policy}
        options = [word for name, value in settings.items() for word in (f"--{name}", value)]
        self._start_server(["valkey-server", *options], port)
        return self._stack.enter_context(Redis(HOST, port, protocol=2, socket_timeout=CALL_SECONDS))

    def load(self, group: int, pairs: dict[str, bytes]) -> None:
        pipeline = self._primaries[group].pipeline()
        pipeline.mset(pairs)
        if self.case.ttl_seconds:
            for key in pairs:
                pipeline.expire(key, self.case.ttl_seconds)
        pipeline.execute()

    def put(self, key: str, value: bytes) -> None:
        expiry = ("EX", self.case.ttl_seconds) if self.case.ttl_seconds else ()
        waits = [("WAITAOF", 1, 1, 0)] if self.syncs_each_put else []
        self._call(("SET", key, value, *expiry), *waits)

    def get(self, key: str) -> bytes | None:
        return self._call(("GET", key))

    def has_ttl(self, key: str) -> bool:
        return self._call(("TTL", key)) > 0

    def _call(self, *commands: tuple[object, ...]) -> Any:
        """Send commands over one connection to the range's owner, and return the first reply."""
        for _ in range(MAX_REDIRECTS):
            group = self._route
            pipeline = self._primaries[group].pipeline(transaction=False)
            for command in commands:
                pipeline.execute_command(*command)
            try:
                return pipeline.execute()[0]
            except MovedError:
                self._route = 1 - group
        raise RuntimeError(f"Valkey has redirected a call {MAX_REDIRECTS} times")

    def count(self) -> int:
        return _cluster(self._primaries[self.owner], "COUNTKEYSINSLOT", self._slot)

    def move_to(self, group: int) -> None:
        source, target = self._primaries[self.owner], self._primaries[group]
        earlier = _migrations(target)
        _cluster(source, "MIGRATESLOTS", "SLOTSRANGE", self._slot, self._slot, "NODE", _cluster(target, "MYID"))

        def has_arrived() -> bool:
            states = [state for name, state in _migrations(target).items() if name not in earlier]
            if b"failed" in states:
                raise RuntimeError(f"Valkey's migration has failed: {_cluster(target, 'GETSLOTMIGRATIONS')}")
            return b"success" in states

        wait_until(has_arrived, "the slot to move")

    def is_settled(self) -> bool:
        for group, nodes in enumerate(self._groups):
            expected_keys = self.case.keys if group == self.owner else 0
            for node in nodes:
                is_working = any(map(node.info().get, BACKGROUND_WORK))
                if is_working or _cluster(node, "COUNTKEYSINSLOT", self._slot) != expected_keys:
                    return False
        return True


class ValkeyEverysec(Valkey):
    """Valkey with its default of one sync per second. A put waits for neither a disk nor a replica."""

    syncs_each_put = False


def _cluster(node: Redis, *words: object) -> Any:
    return node.execute_command("CLUSTER", *words)


def _replicate(primary: Redis, replica: Redis) -> None:
    _cluster(replica, "REPLICATE", _cluster(primary, "MYID"))
    wait_until(lambda: replica.info()["master_link_status"] == "up", "a replica to connect")


def _migrations(node: Redis) -> dict[bytes, bytes]:
    """The states of the node's current and past migrations, by their names."""
    jobs = [dict(zip(flat[::2], flat[1::2], strict=True)) for flat in _cluster(node, "GETSLOTMIGRATIONS")]
    return {job[b"name"]: job[b"state"] for job in jobs}
