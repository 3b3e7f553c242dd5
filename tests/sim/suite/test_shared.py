"""The soak `shared` calls every operation of the product, and its checker tells right histories from wrong."""

import ast
import inspect
import re
from math import inf

import pytest

from shardkv import kv_pb2
from shardkv.client import AsyncShardClerk
from shardkv.client._async.keys import AsyncBatch
from shardkv.client._async.snapshots import AsyncSnapshot
from shardkv.client._async.transactions import AsyncAtomic, AsyncTransaction
from shardkv.client.mirrors.api import AsyncMirror
from shardkv_addons.resp.dispatch import COMMANDS
from shardkv_addons.resp.session import SESSION_COMMANDS
from tests.check.sources import ROOT, page_named
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.shared.access import GUEST, READER, check_permissions
from tests.sim.shared.checker import WrongReply, check
from tests.sim.shared.dead_group import DEAD_GROUPS
from tests.sim.shared.history import DENIED, DONE, NO_EFFECT, UNKNOWN, Call, History
from tests.sim.shared.model import COUNTED, IMPOSSIBLE, Between, Not, Operation, Satisfying
from tests.sim.shared.shared_commits import SHARED_COMMANDS
from tests.sim.shared.watched_copy import WatchedCopy
from tests.sim.soaks import shared_soak

SHARED = ROOT / "tests/sim/shared"

# ---- Every operation is called

NO_KEYS = "It neither reads nor writes a key."
LOCKS = "`workloads/locks.py` and `tests/cluster/` check locks, which the model has only for `require`."
NOT_CALLED = {
    "clerk": {
        **dict.fromkeys(["answered_by_group", "close", "from_env", "from_url", "limits"], NO_KEYS),
        **dict.fromkeys(["holder", "register", "semaphore"], LOCKS),
        "queue": "`queue_soak.py` checks queues, which consist of transactions on keys of their own.",
        "undo": "Its writes depend on the change log and the time of day, and have tests of their own.",
    },
    "batch": {},
    "tx": {
        "settle": "It passes its claim to the clerk's `settle`.",
        "saw_one_moment": "It is no part of the API.",
    },
    "atomic": {"close": NO_KEYS},
    "snapshot": {"close": "The end of the block calls it."},
    "mirror": dict.fromkeys(["begin", "close"], NO_KEYS),
    "gRPC": dict.fromkeys(["Hold", "Renew", "Release"], LOCKS),
    "HTTP": {"/v1/openapi.json": NO_KEYS},
    "Redis": {
        **dict.fromkeys(["EVALSHA", "SCRIPT"], "They name the scripts that `EVAL` runs."),
        **dict.fromkeys(["CLIENT", "COMMAND", "INFO", "PING", "QUIT", "RESET", "TIME"], NO_KEYS),
    },
}
# The class of each of the clerk's objects, and the names that the doors give those objects.
OBJECTS = {
    "clerk": (AsyncShardClerk, "clerk|root"),
    "batch": (AsyncBatch, "batch|root_batch"),
    "tx": (AsyncTransaction, "tx"),
    "atomic": (AsyncAtomic, "atomic|tx"),
    "snapshot": (AsyncSnapshot, "snapshot"),
    "mirror": (AsyncMirror, "mirror"),
}


def source_of(*patterns):
    return "\n".join(path.read_text() for pattern in patterns for path in SHARED.glob(pattern))


def operations_and_called(door):
    """The product's operations at a door, and the names that the soak's source uses there."""
    if door in OBJECTS:
        kind, receivers = OBJECTS[door]
        methods = {name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}
        source = source_of("clerk_door.py", "transaction_door.py", "observers.py")
        return methods, set(re.findall(rf"\b(?:{receivers})\.(\w+)", source))
    if door == "gRPC":
        methods = set(kv_pb2.DESCRIPTOR.services_by_name["KV"].methods_by_name)
        return methods, set(
            re.findall(r"pb\.(\w+)Request\(", source_of("grpc_door.py", "messages.py", "observers.py"))
        )
    if door == "HTTP":
        route = r'"(/v1/[a-z.]+)'
        server = "".join((ROOT / "shardkv_addons/http" / name).read_text() for name in ("proxy.py", "keys.py"))
        return set(re.findall(route, server)), set(re.findall(route, source_of("http_door.py", "observers.py")))
    commands = {name.decode() for name in (*COMMANDS, *SESSION_COMMANDS)}
    return commands, set(re.findall(r'"([A-Z]+)["\s]', source_of("redis_*.py")))


@pytest.mark.parametrize("door", NOT_CALLED)
def test_each_operation_of_the_product_is_either_called_or_listed_with_a_reason(door):
    operations, called = operations_and_called(door)
    assert operations - called == NOT_CALLED[door].keys()


def test_the_model_imports_nothing_of_the_product():
    nodes = ast.walk(ast.parse(source_of("model.py")))
    imports = [ast.unparse(node) for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    assert imports and not [line for line in imports if "shardkv" in line or "tests" in line]


def plain(text):
    """The words of a comment or a page, without markup."""
    return " ".join(re.findall(r"\w+", re.sub(r"\]\([^)]*\)", "", text)))


def test_the_manual_has_each_sentence_that_the_soak_cites():
    source = source_of("*.py").replace('"""', "'''")
    citations = re.findall(r'(\w+\.md|kv\.proto): [^"\']*"([^"]+)"', source)
    pages = {name: plain(page_named(name).read_text()) for name, _ in citations if name != "kv.proto"}
    pages["kv.proto"] = plain((ROOT / "proto/shardkv/kv.proto").read_text())
    assert citations and [(name, words) for name, words in citations if plain(words) not in pages[name]] == []


# ---- The checker

A, B = b"a", b"b"


def put(key, value, ttl=None):
    return Operation("put", key, value, ttl)


def read(key, result, kind="get"):
    return Operation(kind, key, result=result)


def call(began, ended, *operations, outcome=DONE, **properties):
    return Call("caller", "call", list(operations), began, ended, outcome, **properties)


def unknown(began, *operations):
    return call(began, inf, *operations, outcome=UNKNOWN)


def history_of(calls, **changes):
    """`changes` has the times and the new values of each key. Their versions are 1, 2, and so on."""
    history = History()
    history.calls = calls
    for name, of_key in changes.items():
        for version, (time, value) in enumerate(of_key, 1):
            history.add_change(name.encode(), version, value, time)
    return history


def one_put(*calls, ttl=None, later=()):
    return history_of([call(0, 1, put(A, b"1", ttl)), *calls], a=[(0.5, b"1"), *later])


def two_puts(*calls, outcome=DONE):
    write = call(0, 10 if outcome is DONE else inf, put(A, b"1"), put(B, b"1"), outcome=outcome)
    return history_of([write, *calls], a=[(1, b"1")], b=[(1, b"1")])


def pipelined(*values):
    first = call(0, 1, put(A, b"1"))
    second = call(0, 1, put(A, b"2"), after=[first])
    return history_of([first, second], a=[(0.5, value) for value in values])


def counted(total):
    reads = read(A, COUNTED, "exists"), read(B, COUNTED, "exists")
    return one_put(call(2, 3, *reads, total=range(total, total + 1), is_atomic=False))


def swaps(*results):
    calls = [call(2, 3, Operation("put_if", A, b"2", expected=1, result=result)) for result in results]
    return one_put(*calls, later=[(2.5, b"2")] * len([*filter(None, results)]))


def write_skew(seen_by_second):
    first, second = call(0, 1, read(A, None), put(B, b"1")), call(0, 1, read(B, seen_by_second), put(A, b"1"))
    return history_of([first, second], a=[(0.5, b"1")], b=[(0.5, b"1")])


INCR = Operation("incr", A, 1)
REWRITE = Operation("rewrite", A, lambda value: (None, 2 * (value or b"")))
# Each case has a right history, and a wrong one that differs from it as little as possible.
CASES = {
    "a stale read": (one_put(call(0.9, 3, read(A, None))), one_put(call(2, 3, read(A, None)))),
    "a lost write": (one_put(), history_of([call(0, 1, put(A, b"1"))])),
    "a write that is applied twice": (
        one_put(unknown(2, INCR), later=[(9, b"2")]),
        one_put(unknown(2, INCR), later=[(8, b"2"), (9, b"3")]),
    ),
    "a rejected write that is applied": (
        one_put(call(2, 3, INCR, outcome=NO_EFFECT)),
        one_put(call(2, 3, INCR, outcome=NO_EFFECT), later=[(2.5, b"2")]),
    ),
    "a counter that is taken for text": (
        one_put(call(2, 3, Operation("incr", A, 2**63 - 1, result=IMPOSSIBLE))),
        one_put(call(2, 3, Operation("incr", A, 1, result=IMPOSSIBLE))),
    ),
    "a rewrite that loses the TTL": (
        one_put(call(2, 3, REWRITE), call(4, 5, read(A, 8.0, "ttl")), ttl=9, later=[(2.5, b"11")]),
        one_put(call(2, 3, REWRITE), call(4, 5, read(A, inf, "ttl")), ttl=9, later=[(2.5, b"11")]),
    ),
    "a wrong part of a value": (
        one_put(call(2, 3, read(A, Satisfying("digits", bytes.isdigit)))),
        one_put(call(2, 3, read(A, Satisfying("letters", bytes.isalpha)))),
    ),
    "two winners of one version": (swaps(2, None), swaps(2, 3)),
    "an expectation that fails although it holds": (
        one_put(call(2, 3, read(A, Not(b"2")))),
        one_put(call(2, 3, read(A, Not(b"1")))),
    ),
    "an early expiry": (one_put(ttl=5, later=[(5, None)]), one_put(ttl=5, later=[(4.9, None)])),
    "an expiry after the TTL was removed": (
        one_put(unknown(2, Operation("expire", A)), ttl=5, later=[(6, None)]),
        one_put(call(2, 3, Operation("expire", A, result=True)), ttl=5, later=[(6, None)]),
    ),
    "a TTL that is too long": (
        one_put(call(2, 3, read(A, 5.0, "ttl")), ttl=5),
        one_put(call(2, 3, read(A, 5.1, "ttl")), ttl=5),
    ),
    "a TTL that is too short": (
        one_put(call(2, 3, read(A, Between(1.5, 2.5), "ttl")), ttl=5),
        one_put(call(2, 3, read(A, Between(0.5, 1.5), "ttl")), ttl=5),
    ),
    "an overtaken write": (pipelined(b"1", b"2"), pipelined(b"2", b"1")),
    "a write without a change": (pipelined(b"1", b"2"), pipelined(b"2")),
    "a wrong count": (counted(1), counted(2)),
    "a torn read": (
        two_puts(call(2, 3, read(A, b"1"), read(B, None), is_atomic=False)),
        two_puts(call(2, 3, read(A, b"1"), read(B, None))),
    ),
    "a transaction that appears key by key": (
        two_puts(call(2, 5, read(A, b"1")), call(4, 5, read(B, None)), outcome=UNKNOWN),
        two_puts(call(2, 3, read(A, b"1")), call(4, 5, read(B, None)), outcome=UNKNOWN),
    ),
    "half of a transaction with an unknown outcome": (
        history_of([unknown(0, put(A, b"1"), put(B, b"1"))]),
        history_of([unknown(0, put(A, b"1"), put(B, b"1"))], a=[(1, b"1")]),
    ),
    "write skew": (write_skew(b"1"), write_skew(None)),
}


@pytest.mark.parametrize("case", CASES)
def test_the_checker_accepts_a_right_history_and_rejects(case):
    right, wrong = CASES[case]
    check(right, [A, B])
    with pytest.raises(WrongReply):
        check(wrong, [A, B])


def test_a_failure_shows_the_call_that_has_no_place():
    with pytest.raises(WrongReply, match=r"next calls would be\n +2\.0000 – +3\.0000 .* get b'a' → None\n"):
        check(CASES["a stale read"][1], [A, B])


def test_a_version_must_rise_and_keep_its_value():
    history = history_of([], a=[(1, b"1"), (2, b"2")])
    history.add_change(A, 1, b"1", 3)
    for version, value in (1, b"other"), (0, b"3"):
        with pytest.raises(AssertionError):
            history.add_change(A, version, value, 3)


@pytest.mark.parametrize(
    ("user", "operation", "is_allowed"),
    [
        (GUEST, put(b"0/a", b""), True),
        (GUEST, read(b"0/f", None), False),
        (READER, read(b"0/f", None), True),
        (READER, put(b"0/a", b""), False),
        (READER, Operation("incr", b"0/a", 1, result=IMPOSSIBLE), False),
    ],
)
def test_exactly_the_forbidden_calls_must_be_denied(user, operation, is_allowed):
    right, wrong = (DONE, DENIED) if is_allowed else (DENIED, DONE)
    check_permissions(call(0, 1, operation, outcome=right), user)
    with pytest.raises(WrongReply):
        check_permissions(call(0, 1, operation, outcome=wrong), user)


def test_a_readers_impossible_write_is_excused_if_its_clerk_has_only_read():
    incr = Operation("incr", b"0/a", 1, result=IMPOSSIBLE)
    check_permissions(call(0, 1, incr, has_only_read=True), READER)
    with pytest.raises(WrongReply):
        check_permissions(call(0, 1, incr, has_only_read=True), READER._replace(prefixes=(b"0/b",)))


@pytest.mark.parametrize(("start", "right", "wrong"), [(b"0/b", DONE, DENIED), (b"0/a\xff\0", DENIED, DONE)])
def test_a_range_must_be_denied_if_it_begins_in_a_hole_of_the_prefixes(start, right, wrong):
    user = GUEST._replace(prefixes=(b"0/b",))
    check_permissions(call(0, 1, read(b"0/b", None), outcome=right, start=start), user)
    with pytest.raises(WrongReply):
        check_permissions(call(0, 1, read(b"0/b", None), outcome=wrong, start=start), user)


@pytest.mark.parametrize(
    ("versions", "is_right"),
    [
        ([1, 2, 3], True),
        ([2, 3], True),
        ([1, 3], False),
        ([1, 2, 2, 3], False),
        ([2, 1], False),
        ([1, 2], False),
    ],
)
@in_virtual_time
async def test_a_watch_must_deliver_each_change_after_its_listing_once(versions, is_right):
    history, key = History(), b"0/a"
    copy = WatchedCopy(history, "a watch", key, key + b"\0")
    for version in 1, 2, 3:
        history.add_change(key, version, b"same", version)
    copy.on_reset(copy.start, copy.end)
    try:
        for version in versions:
            copy.on_change(key, b"same", version)
    except WrongReply:
        assert not is_right
    else:
        assert bool(copy.lag()) != is_right


# ---- The soak


@pytest.mark.costly
def test_a_seed_has_replies_through_every_door():
    counts = shared_soak.run_seed(0)
    doors = "a clerk", "a lone clerk", "a namespace", "a typed namespace", "a mirror", "gRPC", "HTTP", "Redis"
    assert all(counts[f"calls through {door}"] for door in doors)
    assert counts["watched changes"] and counts["reads of a mirror"] and counts["late repetitions"]
    assert counts["checks of running TTLs"] and counts[SHARED_COMMANDS] and counts["reused identities"]
    assert counts[DEAD_GROUPS]
