"""Tests permissions for every call that names keys, every kind of user and every API, with keys inside and
outside a prefix.

Clerks, commands and the gRPC service are real, and so are the two groups behind them (`one_group.py`), with the
authorizer in between. Only the network and the log are missing. `access/test_call_matrix.py` tries the other
calls on real processes.
"""

import asyncio
import json
import os
import re
import shlex
import signal
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from redis.lock import Lock

from shardkv import shardkv_pb2 as pb
from shardkv.access.authorizer import AccessControl
from shardkv.client import (
    AsyncShardClerk,
    BatchError,
    LockTimeout,
    NotANumber,
    OutcomeUnknown,
    PartlyDeleted,
    PermissionDenied,
    ShardClerk,
)
from shardkv.client._async.keys import AsyncBatch
from shardkv.client._async.transactions import AsyncAtomic, AsyncTransaction
from shardkv.client._sync import driver as blocking_clerk
from shardkv.client.errors import BadRequest, Claim
from shardkv.gateway.clerks import Gateway
from shardkv.gateway.local_dialer import CertificateLogin, LocalDialer
from shardkv.gateway.service import KVService
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.state import commands
from shardkv.wire.calls import GRPC_PERMISSIONS, ok_reply
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.snapshots import Action, SnapshotReply, SnapshotRequest
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.auth import Caller, Member
from shardkv.wire.security.secrets import Secrets, Verifier
from shardkv_addons.http.proxy import HttpProxy
from shardkv_addons.resp import dispatch
from shardkv_addons.resp.clerk import ProxyClerk
from shardkv_addons.resp.commands import scripts
from shardkv_addons.resp.replies import CommandError
from shardkv_ops.cli.main import main
from tests.addons.http.clients import ConnectClient
from tests.client.one_group import NOW_MS, OneGroup
from tests.doubles import replica_double
from tests.gateway.grpc_world import FrontEnd, RpcFailure
from tests.helpers import clerk_methods as table
from tests.helpers.cases import cases
from tests.helpers.clerk_methods import END, FAR, KEY, NEAR, PREFIX, READ, START, WRITE, Placeholder, result_of
from tests.ops.cli.commands import COMMANDS, forget

# The test replaces the placeholders by keys of all kinds. NEAR and FAR are the user's, in groups 1 and 2.
SAMPLES = {each: each for each in Placeholder} | {table.KEYS: [KEY, NEAR], table.VALUE: "1"}
CLERK = (
    *(
        (method.permission, method.name, *table.filled((*method.arguments, method.options), SAMPLES))
        for method in table.METHODS
        if method.permission is not None and method.name != "undo"  # These groups have no changes to undo.
    ),
    (READ, "undo", {"prefix": PREFIX, "since": 0, "dry_run": True}),
    (READ, "get", KEY, {"consistency": "any"}),
    (READ, "get", KEY, {"consistency": "stale"}),
    (READ, "read_atomic", [KEY, FAR]),
    (READ, "scan_entries", START, END),
    (READ, "scan", START, END),
    (READ, "scan", START, END, {"reverse": True}),
    (READ, "scan", START, END, {"keys_only": True}),
    (READ, "scan", START, END, {"limit": 1}),
    (READ, "scan", START, END, {"consistency": "stale"}),
    (READ, "scan", {"prefix": PREFIX, "reverse": True}),
    (READ, "ttls", {"prefix": PREFIX}),
    (READ, "count", START, END),
    (READ, "watch", {"start": START, "end": END}),
    (READ, "watch", PREFIX),
    (READ, "mirror", PREFIX),
    (READ, "holder", KEY),
    (WRITE, "lock", KEY, {"wait": 0}),
    (WRITE, "register", KEY, "1"),
    (WRITE, "put", KEY, "1", {"ttl": 60}),
    (WRITE, "put", KEY, "1", {"keep_ttl": True}),
    (WRITE, "batch", ("put", KEY, "1"), ("put", NEAR, "1")),
    (WRITE, "batch", ("append", KEY, "1"), ("expire", KEY, 60), ("delete", KEY)),
    (WRITE, "batch", ("put_if", KEY, "1", 0)),
    (WRITE, "batch", ("cas", KEY, None, "1"), ("put_if_absent", KEY, "1"), ("incr", KEY)),
    *(
        (WRITE, "atomic", step, ("put", other, "1"))
        for other in (NEAR, FAR)
        for step in (
            ("expect", KEY, "a guess"),
            ("expect_absent", KEY),
            ("expect_version", KEY, 1),
            ("put", KEY, "1"),
            ("append", KEY, "1"),
            ("delete", KEY),
            ("add", KEY, 1),
            ("expire", KEY, 60),
        )
    ),
    (READ, "transaction", ("get", KEY)),
    (READ, "transaction", ("get_many", [KEY, FAR])),
    (READ, "transaction", ("get_entry", KEY), ("get_entries", [KEY, FAR])),
    (READ, "transaction", ("scan", START, END)),
    (READ, "transaction", ("count", START, END)),
    (READ, "transaction", ("list_keys", PREFIX)),
    (READ, "transaction", ("multi_get", [KEY, FAR])),
    (WRITE, "transaction", ("incr", KEY)),
    (READ, "transaction", ("get", KEY), ("saw_one_moment",)),
    (WRITE, "transaction", ("scan", START, END), ("put", NEAR, "1")),
    (WRITE, "transaction", ("put", KEY, "1"), ("put", NEAR, "1"), ("put", FAR, "1")),
    (WRITE, "transaction", ("append", KEY, "1"), ("delete", KEY), ("add", KEY, 1), ("expire", KEY, 60)),
    (WRITE, "settle", Claim(b"s" * 16, 1, KEY, NOW_MS)),
    (WRITE, "settle", Claim(b"s" * 16, 1, KEY, NOW_MS, ((KEY, KEY), (FAR, FAR)))),
)
GRPC = (
    (READ, "Get", {"key": KEY}),
    (READ, "Get", {"key": KEY, "stale": True}),
    (READ, "Scan", {"start": START, "end": END}),
    (READ, "Scan", {"start": START, "end": END, "reverse": True}),
    (READ, "Count", {"start": START, "end": END}),
    (READ, "List", {"prefix": PREFIX}),
    (WRITE, "Put", {"key": KEY, "value": b"1"}),
    (WRITE, "Append", {"key": KEY, "value": b"1"}),
    (WRITE, "Delete", {"key": KEY}),
    (WRITE, "Cas", {"key": KEY, "expected": b"a guess", "value": b"1"}),
    (WRITE, "PutIf", {"key": KEY, "version": 0}),
    (WRITE, "DeleteIf", {"key": KEY, "version": 1}),
    (READ, "Get", {"key": KEY, "want_version": True}),
    (READ, "Txn", {"read": [NEAR], "write": [{"key": KEY, "expect_version": 1}]}),
    (WRITE, "Txn", {"write": [{"key": KEY, "expect_version": 1}, {"key": NEAR, "put": b"1"}]}),
    (WRITE, "Incr", {"key": KEY, "by": 1}),
    (READ, "Ttl", {"key": KEY}),
    (READ, "Watch", {"start": START, "end": END}),
    (READ, "History", {"start": START, "end": END, "allow_gaps": True}),
    (WRITE, "Expire", {"key": KEY, "ttl_ms": 60_000}),
    (WRITE, "Hold", {"key": KEY, "ttl_ms": 5000, "registers": True}),
    (WRITE, "Renew", {"key": KEY, "fence": 1, "ttl_ms": 5000}),
    (WRITE, "Release", {"key": KEY, "fence": 1}),
    (WRITE, "DeleteRange", {"start": START, "end": END}),
    (READ, "Batch", {"operations": [{"get": {"key": FAR}}, {"ttl": {"key": KEY}}]}),
    (WRITE, "Batch", {"operations": [{"get": {"key": KEY}}, {"put": {"key": FAR}}]}),
    (WRITE, "Batch", {"operations": [{"get": {"key": NEAR}}, {"delete": {"key": KEY}}]}),
    (READ, "Txn", {"read": [NEAR, KEY]}),
    (WRITE, "Txn", {"read": [KEY], "write": [{"key": NEAR, "put": b"1"}]}),
    (WRITE, "Txn", {"expect": [{"key": KEY}], "write": [{"key": NEAR, "put": b"1"}]}),
    (WRITE, "Txn", {"expect": [{"key": FAR}], "write": [{"key": KEY, "put": b"1"}]}),
)
COMMAND = (
    (READ, "get", KEY),
    (READ, "scan", START, END),
    (READ, "dump", {"prefix": PREFIX}),
    (READ, "scan", {"prefix": PREFIX}),
    (READ, "ls", PREFIX),
    (READ, "count", START, END),
    (READ, "watch", PREFIX),
    (READ, "history", PREFIX),
    (READ, "undo", PREFIX),
    (WRITE, "put", KEY, "1"),
    (WRITE, "append", KEY, "1"),
    (WRITE, "put-if-absent", KEY, "1"),
    (WRITE, "cas", KEY, "a guess", "1"),
    (WRITE, "incr", KEY),
    (READ, "ttl", KEY),
    (WRITE, "expire", KEY, "60"),
    (WRITE, "delete", KEY),
    (WRITE, "delete", {"prefix": PREFIX}),
    (WRITE, "delete-range", START, END),
    (WRITE, "tx", KEY),
    (READ, "holder", KEY),
    (WRITE, "lock", KEY, "true"),
    (WRITE, "load", KEY),
)
# Commands that name no key, and `queue`, which only calls the clerk's method.
AT_LARGE = {
    "queue",
    "bench",
    "certs",
    "down",
    "health",
    "monitoring",
    "init",
    "node",
    "recover",
    "restore",
    "status",
    "top",
    "up",
    "upgrade",
    "verify",
}
SCRIPT = Lock.LUA_RELEASE_SCRIPT.encode()  # This script deletes the key of a lock.
REDIS = (
    *((READ, name, KEY) for name in ("GET", "STRLEN", "TYPE", "TTL", "PTTL", "EXISTS", "TOUCH", "GETEX")),
    *((READ, name, KEY) for name in ("EXPIRETIME", "PEXPIRETIME")),
    (READ, "GETRANGE", KEY, "0", "-1"),
    (READ, "MGET", KEY, NEAR),
    *((READ, name, {"prefix": PREFIX}, *rest) for name, *rest in (("DBSIZE",), ("KEYS", "*"), ("SCAN", "0"))),
    *((WRITE, name, KEY) for name in ("INCR", "DECR", "PERSIST", "GETDEL", "DEL", "UNLINK")),
    *((WRITE, name, KEY, "1") for name in ("SET", "SETNX", "INCRBY", "DECRBY", "GETSET", "APPEND")),
    *((WRITE, name, KEY, "60000", "1") for name in ("SETEX", "PSETEX")),
    *((WRITE, name, KEY, "4000000000") for name in ("EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT")),
    (WRITE, "SET", KEY, "1", "XX", "GET"),
    (WRITE, "GETEX", KEY, "EX", "60"),
    (WRITE, "MSET", KEY, "1", NEAR, "1"),
    (WRITE, "MSET", FAR, "1", KEY, "1"),
    (WRITE, "DEL", KEY, NEAR),
    (WRITE, "INCRBYFLOAT", KEY, "1"),
    (WRITE, "SETRANGE", KEY, "0", "1"),
    (WRITE, "MSETNX", KEY, "1"),
    (WRITE, "COPY", KEY, NEAR, "REPLACE"),
    (WRITE, "RENAME", KEY, NEAR),
    (WRITE, "RENAMENX", KEY, NEAR),
    (WRITE, "EVAL", SCRIPT, "1", KEY, "a token"),
    (WRITE, "EVALSHA", scripts.load(SCRIPT), "1", KEY, "a token"),
    (WRITE, "FLUSHDB", {"prefix": PREFIX}),
)
# These name no key, or run a function with a `transaction`. A semaphore is a set of locks with longer names.
# Snapshots need a log, so `cluster/test_read_snapshots.py` tests their permissions.
# A namespace only calls the methods of its clerk. `queues/test_queues_in_programs.py` tests those of a queue.
WITHOUT = {
    "queue",
    "namespace",
    "snapshot",
    "semaphore",
    "close",
    "from_url",
    "from_env",
    "answered_by_group",
    "transact",
    "transactional",
    *(method.name for method in table.METHODS if method.permission is None),
}


def test_a_call_that_is_not_in_the_table_fails():
    def public(kind):
        return {name for name in dir(kind) if not name.startswith("_")}

    def steps(of):
        return {step for _, name, *steps in CLERK if name == of for step, *_ in steps}

    for clerk in (ShardClerk, AsyncShardClerk):
        assert public(clerk) == WITHOUT | {name for _, name, *_ in CLERK}
    for method in table.METHODS:
        keys = named_in(table.filled((method.arguments, method.options), SAMPLES))
        assert keys in ([set()] if method.permission is None else [{KEY}, {START, END}, {PREFIX}]), method.name
    assert public(AsyncBatch) == steps("batch") | {"execute"}
    # A caller that has a lock to `require` has already passed the permission check for its key.
    assert public(AsyncAtomic) == steps("atomic") | {"commit", "execute", "close", "is_empty", "require"}
    assert public(AsyncTransaction) == steps("transaction") | {"settle", "require"}
    # Snapshots need real groups: test_grpc_processes.py checks their permissions.
    assert {path for path in GRPC_PERMISSIONS if "KV/" in path and "Snapshot" not in path} == {
        f"/shardkv.shardkv.KV/{name}" for _, name, _ in GRPC
    }
    assert {path[0] for path in COMMANDS if len(path) == 1} == AT_LARGE | {name for _, name, *_ in COMMAND}
    assert {name.decode() for name in dispatch.COMMANDS} == {name for _, name, *_ in REDIS}


# ---- Kinds of keys and users

HIDDEN = b"a value that others must not see"
THERE, ABSENT = b"!", b"\x22"  # These keys lie outside every prefix.
ROLES = {"root": Role.ADMIN, "rw": Role.READ_WRITE, "ro": Role.READ_ONLY, "certified": Role.READ_ONLY}
USERS = [*ROLES, "removed", "stranger"]


def kinds(prefix, above):
    """Return keys and ranges, and whether they lie within the prefix. `above` is the first key after it."""
    low = prefix[:-1] or THERE
    for key, inside in (
        *((prefix + end, True) for end in (b"", b"a", b"\xff\xff")),
        *((key, False) for key in (THERE, ABSENT, low, above) if key),
    ):
        yield {KEY: key}, inside
    for start, end, inside in (
        (prefix, above, True),
        (prefix + b"a", prefix + b"c", True),
        (prefix + b"b", b"", not above),
        (b"", prefix + b"b", False),
        (b"", b"", False),
        (THERE, ABSENT, False),
        *(((prefix, above + b"\0", False), (above, above + b"z", False)) if above else ()),
    ):
        yield {START: start, END: end}, inside
    for chosen, inside in ((prefix, True), (prefix + b"a", True), (low, False), (THERE, False)):
        yield {PREFIX: chosen}, inside


def named_in(call):
    """What the test has to put into a call."""
    match call:
        case Placeholder():
            return {call} - {NEAR, FAR}
        case Claim():
            return {KEY}
        case dict():
            return named_in([*call.values()])
        case list() | tuple():
            return {each for part in call for each in named_in(part)}
    return set()


def is_allowed(user, right, inside):
    """Return whether the call should be allowed, as users of etcd or Redis would expect."""
    if user in ("removed", "stranger"):
        return False
    return user == "root" or (inside and not (right is WRITE and ROLES[user] is Role.READ_ONLY))


# ---- The APIs


class Site:
    """Two groups, whose boundary lies within the users' prefix."""

    def __init__(self, prefix):
        self.cut = prefix + b"m"
        self.groups = {f"g:{gid}": OneGroup(gid=gid, cuts=[self.cut]) for gid in (1, 2)}
        for group in self.groups.values():
            group._log(commands.raise_level(Feature.VERSIONS.level))
        self.keys = {NEAR: prefix + b"b", FAR: prefix + b"z"}
        users = {
            name: User(
                name,
                role,
                () if name == "root" else (prefix,),
                None if name == "certified" else Verifier.of(name),
            )
            for name, role in ROLES.items()
        }
        accounts = Accounts(1, True, users)
        self.access = AccessControl(lambda: accounts, Member("c", 1, 1), Secrets(), True, Limits())
        self.gateway = Gateway(["c:1"], Limits(), self.dialer)

    def dialer(self, login):
        """Return the dialer for calls that the first group's server makes on behalf of its caller."""
        if isinstance(login, CertificateLogin):
            here = self.groups["g:1"]
            return LocalDialer(
                login.name, here, lambda: ["g:1"], lambda *call: here.call("g:1", *call, 5), self.access
            )
        return AuthorizingDialer(self, login.name) if login else ProcessDialer(self)

    def crosses(self, keys):
        """Whether a range lies in both groups."""
        return keys[START] < self.cut and (not keys[END] or keys[END] > self.cut)

    def caller(self, user):
        """Return the caller as after the handshake. A user's token is the user's name."""
        if user == "stranger":
            return Caller("test")
        return Caller("test", user, None if user == "certified" else Verifier.of(user))


class AuthorizingDialer(Dialer):
    """A user's dialer: the authorizer, and the groups behind it."""

    def __init__(self, site, user):
        self.site, self.caller = site, site.caller(user)

    async def call(self, address, method, payload, timeout):
        refusal = self.site.access.rejection(self.caller, method, payload)
        if refusal is not None:
            return refusal
        admitted = self.site.access.admit(self.caller, method, payload)
        if method == "kv.snapshot" and (request := SnapshotRequest.unpack(admitted)).action is Action.SCOPE:
            return ok_reply(SnapshotReply(ranges=request.ranges).pack())  # The groups here lack snapshots.
        group = self.site.groups.get(address, self.site.groups["g:1"])
        return await group.call(address, method, admitted, timeout)

    async def close(self): ...


class ProcessDialer(AuthorizingDialer):
    """The dialer of a process of the cluster, which has no permissions for keys."""

    def __init__(self, site):
        self.site, self.caller = site, Caller("test", member=Member("c", 1, 1))

    async def call(self, address, method, payload, timeout):
        if method == "kv.status":
            return ok_reply(json.dumps({"role": "leader", "term": 1, "leader": address}).encode())
        return await super().call(address, method, payload, timeout)


@asynccontextmanager
async def opened(manager):
    if hasattr(manager, "__aenter__"):
        async with manager as it:
            yield it
    else:
        with manager as it:
            yield it


async def by_clerk(clerk, name, *arguments):
    """Return the result, or PermissionDenied."""
    *arguments, options = arguments if isinstance(arguments[-1], dict) else (*arguments, {})
    try:
        if name == "atomic":
            steps = clerk.atomic()
            for step, *rest in arguments:
                getattr(steps, step)(*rest)
            return await result_of(steps.commit())
        if name in ("batch", "transaction"):
            async with opened(getattr(clerk, name)()) as made:
                return [await result_of(getattr(made, step)(*rest)) for step, *rest in arguments]
        called = getattr(clerk, name)(*arguments, **options)
        if name in ("lock", "register"):
            async with opened(called):
                return None
        if name == "watch":  # A watch never ends by itself.
            first = await anext(called) if isinstance(called, AsyncIterator) else next(called)
            await result_of(called.aclose() if isinstance(called, AsyncIterator) else called.close())
            return first
        return await result_of(called)
    except NotANumber, LockTimeout, ValueError:  # The user may use a key whose value does not suit the call.
        return None
    except PermissionDenied as error:
        return error
    except BadRequest:
        assert name in ("history", "undo")  # The call was admitted, but this mock has no change log.
        return None
    except PartlyDeleted as error:
        return error.__cause__
    except BatchError as error:
        return next((each for each in error.outcomes if isinstance(each, PermissionDenied)), None)


LEADER = replica_double(leader_address="")  # Building one for each call would be slow.


async def by_grpc(site, user, name, fields):
    certified = user if user == "certified" else ""
    metadata = [] if user in ("certified", "stranger") else [("authorization", f"Bearer {user}:{user}")]
    group = site.groups["g:1"]

    async def handle(method, frame):
        return await group.call("g:1", method, frame, 5)

    server = SimpleNamespace(machine=group.machine, replica=LEADER, handle=handle, now_ms=lambda: NOW_MS)
    request = getattr(pb, f"{name}Request")(**fields)

    try:
        return await FrontEnd(KVService(server, site.gateway), site.access, certified).call(
            name, request, 5, metadata
        )
    except RpcFailure as error:
        return PermissionDenied(str(error)) if error.code == "PERMISSION_DENIED" else LookupError(str(error))


async def by_http(client, name, fields):
    try:
        return await client.call(name, getattr(pb, f"{name}Request")(**fields))
    except LookupError as error:
        (document,) = error.args
        assert not document["may_be_applied"], document
        return PermissionDenied(document["message"]) if document["reason"] == "denied" else error


@asynccontextmanager
async def open_http_proxy(site, user, codec):
    """A client of a real HTTP proxy, whose clerks reach the groups in-process."""

    def dialer(login, **_):
        return AuthorizingDialer(site, login.name if login else "stranger")

    with patch("shardkv_addons.proxy.server.TcpDialer", dialer):
        proxy = HttpProxy(["c:1"], 5)
        await proxy.open("127.0.0.1", 0)
        try:
            async with ConnectClient(
                proxy.port, codec, "" if user == "stranger" else f"{user}:{user}"
            ) as client:
                yield client
        finally:
            await proxy.close()


async def by_command(name, *arguments):
    forget()
    line, script = [name, "--controllers", "c:1", "--timeout", "5"], None
    if isinstance(arguments[0], dict):
        line += ["--prefix", os.fsdecode(arguments[0]["prefix"])]
    elif name == "watch":
        line += ["--limit", "1", "--", os.fsdecode(arguments[0])]
    elif name in ("history", "undo"):
        line += ["--since", "1h", "--", os.fsdecode(arguments[0])]
    elif name == "load":
        script = json.dumps({"key": {"base64": b64encode(arguments[0]).decode()}, "value": "1"}).encode()
    elif name == "tx":
        script = b"put " + os.fsencode(shlex.quote(os.fsdecode(arguments[0]))) + b" 1"
    else:
        line += ["--", *map(os.fsdecode, arguments)]
    done = CliRunner().invoke(main, line, input=script)
    assert done.exit_code in (0, 1), done.stderr
    return PermissionDenied(done.stderr) if "PermissionDenied" in done.stderr else done.output


async def by_clerk_with_data(site, clerk, name, *arguments):
    """Like `by_clerk`, but create the key of a `pop`, which writes only if its key exists."""
    if name != "pop" or arguments[0] in (THERE, ABSENT):
        return await by_clerk(clerk, name, *arguments)
    key = arguments[0]
    async with AsyncShardClerk(["c:1"], dialer=AuthorizingDialer(site, "root")) as boss:
        await boss.put(key, "1")
        result = await by_clerk(clerk, name, key)
        assert await boss.delete(key) == isinstance(result, PermissionDenied)
    return result


async def by_redis(boss, clerk, name, *arguments):
    """Run a command on database 0 of a Redis proxy with this prefix."""
    prefix = b""
    if isinstance(arguments[0], dict):
        prefix, arguments = arguments[0]["prefix"] + b"0/", arguments[1:]
    elif arguments[0] not in (THERE, ABSENT):  # Some commands write only if the key exists.
        await boss.put(arguments[0], "1", ttl=60)
    words = [word.encode() if isinstance(word, str) else word for word in (name, *arguments)]
    try:
        return await clerk.do(dispatch.work_of(words, prefix))
    except PermissionDenied as error:
        return error
    except (OutcomeUnknown, PartlyDeleted) as error:  # Only some of the keys are the user's.
        return error.__cause__
    except CommandError, NotANumber:
        return None


@asynccontextmanager
async def open_api(site, user, api):
    """A function that makes a call of the table."""
    match api:
        case "gRPC":
            yield partial(by_grpc, site, user)
        case "HTTP json" | "HTTP proto":
            async with open_http_proxy(site, user, api.removeprefix("HTTP ")) as client:
                yield partial(by_http, client)
        case "command":
            yield by_command
        case "Redis":
            async with (
                AsyncShardClerk(["c:1"], dialer=AuthorizingDialer(site, "root")) as boss,
                ProxyClerk(["c:1"], timeout=5, dialer=AuthorizingDialer(site, user)) as clerk,
            ):
                yield partial(by_redis, boss, clerk)
        case "clerk":
            with ShardClerk(["c:1"], timeout=5) as clerk:
                yield partial(by_clerk_with_data, site, clerk)
        case "async clerk":
            async with AsyncShardClerk(["c:1"], timeout=5, dialer=AuthorizingDialer(site, user)) as clerk:
                yield partial(by_clerk_with_data, site, clerk)


# ---- The table of calls

HTTP_APIS = ("HTTP json", "HTTP proto")


# After a prefix that ends in \xff, only ranges need special care.
@pytest.mark.costly
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("prefix", "above"), cases([(b"app/", b"app0"), (b"a\xff", b"b"), (b"\xff", b"")], fast=1)
)
@pytest.mark.parametrize("api", cases(["async clerk", "gRPC", "Redis", "clerk", "command", *HTTP_APIS], fast=2))
def test_users_may_use_their_keys_and_no_others(api, prefix, above, monkeypatch):
    site = Site(prefix)
    calls = {"gRPC": GRPC, "command": COMMAND, "Redis": REDIS}.get(api, GRPC if api in HTTP_APIS else CLERK)
    refusals = {}

    async def scenario():
        async with AsyncShardClerk(["c:1"], dialer=AuthorizingDialer(site, "root")) as boss:
            await boss.put(THERE, HIDDEN)
        for user in reversed(USERS):  # The admin comes last, because it changes everything.
            if user == "certified" and api in HTTP_APIS:
                continue  # The proxy requests no certificates.
            monkeypatch.setattr(signal, "signal", lambda *_: None)  # `lock` forwards signals.
            monkeypatch.setattr(
                blocking_clerk, "TcpDialer", lambda user=user, **_: AuthorizingDialer(site, user)
            )
            async with open_api(site, user, api) as ask:
                for right, *call in calls:
                    named = named_in(call)
                    for keys, inside in kinds(prefix, above):
                        if named == keys.keys() and not (KEY in keys and prefix.endswith(b"\xff")):
                            answer = await ask(*table.filled(call, site.keys | keys))
                            allowed = not isinstance(answer, PermissionDenied)
                            # A watch with a certificate ends where another group's keys begin.
                            is_cut = (user, call[0]) == ("certified", "Watch") and site.crosses(keys)
                            # A transaction with a certificate must lie in the group that it calls.
                            is_cut |= (user, call[0]) == ("certified", "Txn") and keys[KEY] >= site.cut
                            is_cut |= (user, call[0]) == ("certified", "History")  # It reads all groups.
                            assert allowed == is_allowed(user, right, inside) or is_cut, (
                                user,
                                call,
                                keys,
                                answer,
                            )
                            if user != "root":
                                assert HIDDEN.decode() not in str(answer), (user, call, keys)
                                refusals[user, str(call), str(keys.get(KEY))] = answer
            if user != "root":
                assert site.groups["g:1"].value(THERE) == HIDDEN

    asyncio.run(scenario())
    for (user, call, key), answer in refusals.items():
        if key == str(THERE):  # No error may reveal whether the key exists.
            assert text_of(answer) == text_of(refusals[user, call, str(ABSENT)]), (user, call)


def text_of(rejection):
    return re.sub(r"key '.*?' \(shard \d+, group \d+\)", "", str(rejection))
