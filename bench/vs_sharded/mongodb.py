"""A sharded MongoDB cluster, with one config server and one router. A put is journaled by a majority.

The collection is clustered by its key, which saves an index, and so a write for each document. A TTL is a date
under a TTL index. See https://www.mongodb.com/docs/manual/core/clustered-collections/.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from bench.live import free_port_base
from bench.vs_sharded.cases import MOVING, OWNERS
from bench.vs_sharded.store import HOST, MAX_WAIT_SECONDS, REPLICAS, Store, wait_until

SHARDS = ("first", "second")
COLLECTION = "bench.pairs"
MAX_RANGE_MB = 1024  # MongoDB refuses to move a range that is much larger than this setting.
COMMON_OPTIONS = (f"--bind_ip={HOST}", "--nounixsocket", "--setParameter=diagnosticDataCollectionEnabled=false")
SHARD_OPTIONS = (
    "--shardsvr",
    # A range can return only once its old copy is deleted. By default, that is delayed and throttled.
    "--setParameter=orphanCleanupDelaySecs=0",
    "--setParameter=rangeDeleterBatchDelayMS=0",
)
CACHE_OPTION = (
    "--wiredTigerCacheSizeGB=1"  # The default assumes one server per machine. Each case fits in this.
)


class Mongodb(Store):
    programs = ("mongod", "mongos")
    modules = ("pymongo",)

    def start(self) -> str:
        router_port = free_port_base(2 + 2 * REPLICAS)
        config_port = router_port + 1
        self._start_replica_set("config", [config_port], ["--configsvr"])
        router = ["mongos", *COMMON_OPTIONS, f"--port={router_port}", f"--configdb=config/{HOST}:{config_port}"]
        self._start_server(router, router_port)
        self._client = self._connect(router_port, w="majority", journal=True)
        self._admin = self._client.admin.command
        self._groups = []
        for group, name in enumerate(SHARDS):
            first_port = config_port + 1 + group * REPLICAS
            ports = range(first_port, first_port + REPLICAS)
            self._groups.append(self._start_replica_set(name, ports, SHARD_OPTIONS))
            self._admin("addShard", f"{name}/{HOST}:{first_port}", name=name)
        self._create_collection()
        return self._client.server_info()["version"]

    def _connect(self, port: int, **options: object) -> Any:
        from pymongo import MongoClient  # The other stores run without this package.

        client = MongoClient(HOST, port, socketTimeoutMS=1000 * MAX_WAIT_SECONDS, **options)
        return self._stack.enter_context(client)

    def _start_replica_set(self, name: str, ports: Sequence[int], options: Sequence[str]) -> list[Any]:
        """Return a client for each member. The first one is the primary."""
        command = ["mongod", *COMMON_OPTIONS, *options, CACHE_OPTION, "--dbpath=.", f"--replSet={name}"]
        for port in ports:
            self._start_server([*command, f"--port={port}"], port)
        nodes = [self._connect(port, directConnection=True) for port in ports]
        if nodes[0].server_info()["debug"]:
            raise SystemExit("this mongod is a debug build, whose figures would be unfair: see --help")
        members = [
            {"_id": number, "host": f"{HOST}:{port}", "priority": int(number == 0)}
            for number, port in enumerate(ports)
        ]
        nodes[0].admin.command("replSetInitiate", {"_id": name, "members": members})
        wait_until(lambda: nodes[0].admin.command("hello")["isWritablePrimary"], "MongoDB's election")
        return nodes

    def _create_collection(self) -> None:
        self._admin("balancerStop")
        self._client.config.settings.replace_one({"_id": "chunksize"}, {"value": MAX_RANGE_MB}, upsert=True)
        self._admin("enableSharding", "bench", primaryShard=SHARDS[0])
        by_key = {"key": {"_id": 1}, "unique": True}
        self._pairs = self._client.bench.create_collection("pairs", clusteredIndex=by_key)
        if self.case.ttl_seconds:
            self._pairs.create_index("deadline", expireAfterSeconds=0)
        self._admin("shardCollection", COLLECTION, key={"_id": 1})
        for prefix in list(OWNERS)[1:]:
            self._admin("split", COLLECTION, middle={"_id": prefix})
        for prefix, group in OWNERS.items():
            if group != 0:
                self._move(prefix, group)

    def _document(self, key: str, value: bytes) -> dict[str, object]:
        document: dict[str, object] = {"_id": key, "value": value}
        if self.case.ttl_seconds:
            document["deadline"] = datetime.now(UTC) + timedelta(seconds=self.case.ttl_seconds)
        return document

    def load(self, group: int, pairs: dict[str, bytes]) -> None:
        self._pairs.insert_many([self._document(key, value) for key, value in pairs.items()], ordered=False)

    def put(self, key: str, value: bytes) -> None:
        self._pairs.replace_one({"_id": key}, self._document(key, value))

    def get(self, key: str) -> bytes | None:
        return self._pairs.find_one(key)["value"]

    def has_ttl(self, key: str) -> bool:
        return "deadline" in self._pairs.find_one(key)

    def count(self) -> int:
        return self._pairs.count_documents({"_id": {"$gt": MOVING, "$lt": MOVING + "~"}})

    def move_to(self, group: int) -> None:
        self._move(MOVING, group)

    def _move(self, prefix: str, group: int) -> None:
        # With the throttle, the copy would keep waiting for the secondaries.
        self._admin("moveChunk", COLLECTION, find={"_id": prefix}, to=SHARDS[group], _secondaryThrottle=False)

    def is_settled(self) -> bool:
        for nodes in self._groups:
            counts = {node.bench.pairs.estimated_document_count() for node in nodes}
            if len(counts) > 1 or nodes[0].config.rangeDeletions.find_one():
                return False
        return True
