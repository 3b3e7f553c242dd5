"""Reads all strings of a running Redis or Redis Cluster, with their TTLs: the source of `shardkv load --from`.

It needs only read commands. In particular it does not use MULTI, which a read-only ACL user may not run.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain, count
from typing import Any
from urllib.parse import urlsplit

from redis import ConnectionPool, Redis, RedisCluster
from redis.backoff import NoBackoff
from redis.connection import parse_url
from redis.exceptions import (
    AskError,
    NoPermissionError,
    RedisClusterException,
    RedisError,
    ResponseError,
)
from redis.retry import Retry

from shardkv import Limits
from shardkv.wire.kv.ttl import MAX_TTL_MS, MIN_TTL_MS
from shardkv.wire.util.address import check_user_address
from shardkv.wire.util.text import plural
from shardkv_addons.load_dump.records import Record, Report
from shardkv_ops.admin.errors import Failed

# The COUNT of each SCAN.
PAGE_KEYS = 1000
WINDOW_BYTES = 4 << 20  # One pipeline requests about this many bytes of values.
# A key that gains or loses its TTL while it is being read is tried this many times.
READ_ATTEMPTS = 3
NO_TTL, NO_KEY = -1, -2  # Replies of PTTL.
# The URL may override these. RESP2 works with every version of Redis.
DEFAULT_OPTIONS = {"socket_timeout": 30.0, "socket_connect_timeout": 30.0, "protocol": 2}
URL_FORMS = (
    "--from takes redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], rediss://… for TLS, or unix:///PATH; "
    "in the password, write / as %2F, # as %23, ? as %3F and @ as %40"
)
RESHARDED = (
    "slots of the cluster are moving or have moved, so keys may be missing. Copy again when they are stable"
)


class RedisFailure(Failed):
    """The copy cannot start or continue. The message never contains a password."""


def _parse(url: str) -> dict[str, Any]:
    """The connection options in a URL. Raises RedisFailure."""
    try:
        parts = urlsplit(url)
        options: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]
        if parts.scheme != "unix":
            host, port = options.get("host", ""), options.setdefault("port", 6379)
            check_user_address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
    except ValueError:
        raise RedisFailure(URL_FORMS) from None
    # redis-py reads a malformed database number as 0. An @ after the host is part of an unescaped password.
    has_bad_path = parts.scheme != "unix" and not re.fullmatch(r"[0-9]*", parts.path.strip("/"))
    if has_bad_path or "@" in parts.query + parts.fragment:
        raise RedisFailure(URL_FORMS)
    options.pop("decode_responses", None)  # An application's URL may have it, but a copy needs the bytes.
    return DEFAULT_OPTIONS | options


class RedisSource:
    """One database of a server, or of all primaries of a cluster. Its methods raise RedisFailure."""

    def __init__(self, url: str, report: Report) -> None:
        self._options, self._report = _parse(url), report
        options = self._options
        self.name = "redis at " + (options.get("path") or f"{options.get('host')}:{options.get('port')}")
        self.database: int = options.get("db", 0)
        self._cleanup = ExitStack()
        self._cluster: RedisCluster | None = None
        self._denied, self._denial = 0, ""  # How many keys the ACL hides, and Redis's reply for one of them.
        try:
            with self._translate_errors():
                self._nodes = self._connect()
        except RedisFailure:
            self.close()
            raise

    def close(self) -> None:
        self._cleanup.close()

    def records(self, limits: Limits, prefix: bytes) -> Iterator[Record]:
        """All strings that fit into `limits`, with `prefix` before each key. Other keys go into the report."""
        numbers = count(1)
        with self._translate_errors():
            slots = self._slots()
            for node in self._nodes:
                self._check_replica(node)
                for keys in _pages(node):
                    for window in self._windows(node, self._strings(node, keys), limits, len(prefix)):
                        for key, value, ttl in self._read(node, window):
                            yield Record(next(numbers), prefix + key, value, ttl)
                self._check_replica(node)
            # SCAN misses a key that moves to a node that was already scanned.
            if slots != self._slots():
                raise RedisFailure(f"{self.name}: {RESHARDED}")
            if self._denied and next(numbers) == 1:
                raise RedisFailure(f"{self.name}: the user may not read any string: {self._denial}")
            if self._denied:
                noun, them = ("key was", "it") if self._denied == 1 else ("keys were", "them")
                self._report.note(f"{self._denied:,} {noun} not copied, because Redis's ACL denies {them}")
            self._note_other_databases()

    def sample_sizes(self) -> Iterator[tuple[bytes, float]]:
        """Random keys of strings, each with the bytes that it stands for. A server may deny the commands."""
        for node in self._nodes:
            with self._translate_errors(), suppress(ResponseError):
                total: Any = node.dbsize()
                pipeline: Any = node.pipeline(transaction=False)
                for _ in range(min(total, PAGE_KEYS)):
                    pipeline.randomkey()
                keys = [key for key in pipeline.execute() if key]
                for key in keys:
                    pipeline.strlen(key)
                for key, length in zip(keys, pipeline.execute(raise_on_error=False), strict=True):
                    if isinstance(length, int):
                        yield key, (len(key) + length) * total / len(keys)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Turn the errors of redis-py into RedisFailure."""
        try:
            yield
        except AskError:  # MOVED is a subclass.
            raise RedisFailure(f"{self.name}: {RESHARDED}") from None
        except (RedisError, RedisClusterException, OSError) as error:
            raise RedisFailure(f"{self.name}: {error}") from None

    # ---- Topology

    def _connect(self) -> list[Redis]:
        """The nodes to scan."""
        node = self._client(self._options)
        try:
            mode = _mode(node)
        except TypeError as error:  # redis-py passes unknown options of the URL on to a constructor.
            reason = str(error).rpartition("() ")[2]
            raise RedisFailure(f"{self.name}: an option in the URL is not valid: {reason}") from None
        if mode == "sentinel":
            raise RedisFailure(f"{self.name} is a Sentinel: give the URL of the primary or of a replica")
        if mode != "cluster":
            return [node]
        if "path" in self._options:
            raise RedisFailure(f"{self.name} is a node of a Redis Cluster: give its host and port")
        # This client only lists the primaries. It rejects a database, although a cluster of Valkey has several.
        settings = {name: value for name, value in self._options.items() if name != "db"}
        if settings.pop("connection_class", None):  # The cluster client of redis-py 6 takes only `ssl`.
            settings["ssl"] = True
        try:
            self._cluster = RedisCluster(**settings)
        except (RedisError, RedisClusterException) as error:
            raise RedisFailure(
                f"{self.name} is a node of a Redis Cluster whose primaries cannot be listed. All slots must be "
                f"assigned, and the user needs the commands CLUSTER SLOTS and COMMAND: {error}"
            ) from None
        self._cleanup.callback(self._cluster.close)
        primaries = self._cluster.get_primaries()  # type: ignore[no-untyped-call]
        return [self._client(self._options | {"host": each.host, "port": each.port}) for each in primaries]

    def _client(self, options: dict[str, Any]) -> Redis:
        # No retries: a SCAN cursor means nothing to a server that has restarted or failed over.
        pool = ConnectionPool(**options, retry=Retry(NoBackoff(), 0))
        self._cleanup.callback(pool.disconnect)
        return Redis(connection_pool=pool)

    def _slots(self) -> list[tuple[int, int, bytes]]:
        """The slot ranges of a cluster, each with the ID of its primary. Fails while a slot is migrating."""
        if self._cluster is None:
            return []
        for node in self._nodes:
            with suppress(NoPermissionError):  # Then a migration shows only as a redirect or as a new owner.
                if re.search(rb"\[[0-9]+-[<>]-", _call(node, "CLUSTER", "NODES")):
                    raise RedisFailure(f"{self.name}: {RESHARDED}")
        ranges = _call(self._nodes[0], "CLUSTER", "SLOTS")
        return sorted((first, last, primary[2]) for first, last, primary, *_ in ranges)

    def _check_replica(self, node: Redis) -> None:
        """Fail if the node is a replica without its primary's data, and warn if that data may be stale."""
        advice = "copy from the primary, or wait until the replica has synchronized"
        try:
            info: Any = node.info("replication")
        except ResponseError:
            if _hello(node).get(b"role") == b"replica":
                if not node.dbsize():
                    raise RedisFailure(f"{self.name} is an empty replica: {advice}") from None
                self._report.note(f"{self.name} is a replica. Checking that it is up to date needs INFO")
            return
        if info.get("master_link_status", "up") == "up":
            return
        # A replica that never had a link reports -1, or before Redis 6.2 the time since 1970.
        seconds = info.get("master_link_down_since_seconds", -1)
        if not 0 <= seconds <= node.info("server")["uptime_in_seconds"] + 1:
            raise RedisFailure(
                f"{self.name} is a replica that has not synchronized since it started: {advice}. If the "
                "primary is lost, run REPLICAOF NO ONE to copy what the replica has"
            )
        self._report.note(
            f"warning: {self.name} is a replica without a link to its primary, so it may be stale"
        )

    def _note_other_databases(self) -> None:
        try:
            keyspaces: list[Any] = [node.info("keyspace") for node in self._nodes]
        except ResponseError:
            self._report.note(f"only database {self.database} was copied. Listing the others needs INFO")
            return
        counts = Counter[int]()
        for name, stats in chain.from_iterable(keyspace.items() for keyspace in keyspaces):
            if re.fullmatch(r"db[0-9]+", name):
                counts[int(name[2:])] += stats["keys"]
        del counts[self.database]
        others = [f"{number} ({plural(keys, 'key')})" for number, keys in sorted(counts.items())]
        if others:
            self._report.note(
                f"these databases were not copied: {', '.join(others)}. Copy each with its number in the URL"
            )

    # ---- Reading keys

    def _strings(self, node: Redis, keys: list[bytes]) -> list[bytes]:
        """Those of the keys that hold strings. Keys of other types go into the report."""
        strings = []
        for key, (kind,) in self._for_each(node, keys, "TYPE"):
            if kind == b"string":
                strings.append(key)
            elif kind != b"none":
                self._report.leave_out(f"of type {kind.decode()}", key)
        return strings

    def _windows(
        self, node: Redis, keys: list[bytes], limits: Limits, prefix_bytes: int
    ) -> Iterator[list[bytes]]:
        """Yield the keys that fit into `limits`, in batches of bounded size.

        The limit on a key's size includes a prefix of `prefix_bytes` bytes, which is added later.
        """
        window, size = list[bytes](), 0
        for key, (length,) in self._for_each(node, keys, "STRLEN"):
            if not 0 < prefix_bytes + len(key) <= limits.key_bytes:
                self._report.leave_out(f"whose key is empty or longer than {limits.key_bytes:,} bytes", key)
            elif length > limits.value_bytes:
                self._report.leave_out(f"whose value is larger than {limits.value_bytes:,} bytes", key)
            else:
                window.append(key)
                size += length
                if size > WINDOW_BYTES:
                    yield window
                    window, size = [], 0
        if window:
            yield window

    def _read(self, node: Redis, keys: list[bytes]) -> Iterator[tuple[bytes, bytes, float | None]]:
        """Each key that still exists, with its value and TTL.

        A key is copied without a TTL only if it had none both before and after its value was read.
        """
        for _ in range(READ_ATTEMPTS):
            changed = []
            for key, (before, value, after) in self._for_each(node, keys, "PTTL", "GET", "PTTL"):
                if value is None or after == NO_KEY:
                    continue  # It has expired or was deleted.
                if (before == NO_TTL) != (after == NO_TTL):
                    changed.append(key)
                elif after == NO_TTL:
                    yield key, value, None
                else:
                    if after > MAX_TTL_MS:
                        self._report.note("TTLs of more than 10 years were shortened to 10 years")
                    yield key, value, min(max(after, MIN_TTL_MS), MAX_TTL_MS) / 1000
            keys = changed
        for key in keys:
            self._report.leave_out("whose TTL kept changing", key)

    def _for_each(
        self, node: Redis, keys: Sequence[bytes], *commands: str
    ) -> Iterator[tuple[bytes, list[Any]]]:
        """Run the commands on each key, in one pipeline. Skips the keys that the ACL denies."""
        pipeline: Any = node.pipeline(transaction=False)
        for key in keys:
            for command in commands:
                pipeline.execute_command(command, key)
        replies = pipeline.execute(raise_on_error=False)
        for at, key in enumerate(keys):
            own = replies[at * len(commands) : (at + 1) * len(commands)]
            error = next((reply for reply in own if isinstance(reply, Exception)), None)
            if error is None:
                yield key, own
            elif isinstance(error, NoPermissionError):
                self._denied, self._denial = self._denied + 1, str(error)
            elif str(error).startswith("WRONGTYPE"):  # This error code has no exception class.
                self._report.leave_out("whose type changed during the copy", key)
            else:
                raise error


def _call(node: Any, *words: str) -> Any:
    """Return a command's unparsed reply.

    redis-py parses the reply to a subcommand only if both words are passed as one string.
    """
    return node.execute_command(*words)


def _mode(node: Redis) -> str:
    """Returns "standalone", "cluster" or "sentinel"."""
    if fields := _hello(node):
        return str(fields.get(b"mode", b"standalone").decode())
    info: Any = node.info("server")
    return str(info.get("redis_mode", "standalone"))


def _hello(node: Redis) -> dict[bytes, Any]:
    """The reply to HELLO, which every user may send from Redis 6.2 on. It is empty if the call is rejected."""
    try:
        reply = _call(node, "HELLO")
    except ResponseError:
        return {}
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


def _pages(node: Any) -> Iterator[list[bytes]]:
    """The keys of a node, one SCAN reply at a time."""
    cursor = 0
    while True:
        cursor, keys = node.scan(cursor, count=PAGE_KEYS)
        yield keys
        if not cursor:
            return
