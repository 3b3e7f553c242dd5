"""The table of which caller may make which RPC, and the checks that use it."""

import json
from collections.abc import Iterable, Sequence

import grpc

from shardkv.client import Tls
from shardkv.raft.protocol.messages import Envelope, RequestVote
from shardkv.raft.transport import encode_batch
from shardkv.wire import calls
from shardkv.wire.calls import Code, Permission, parse_reply
from shardkv.wire.rpc.dialer import Connection, TcpDialer
from shardkv.wire.security.auth import Credentials
from shardkv.wire.security.tls import client_context_factory

READER, WRITER, ADMIN, OPERATOR, NODE = "reader", "writer", "admin", "operator", "node"
# The kinds of caller that each permission admits. All others are denied.
ALLOWED = {
    Permission.USER: {READER, WRITER, ADMIN, OPERATOR},
    Permission.READ: {READER, WRITER, ADMIN, OPERATOR},
    Permission.WRITE: {WRITER, ADMIN, OPERATOR},
    Permission.ADMIN: {ADMIN, OPERATOR},
    Permission.OPERATOR: {ADMIN, OPERATOR},
    Permission.NODE: {NODE},
}
# An empty request names no group, and the test's node is neither a controller nor a supervisor.
OWN_GROUP_ONLY = {
    "ctl.claim",
    "ctl.report",
    "ctl.admin",
    "node.relay",
    "node.forward",
    "node.secret",
    "node.users",
    "ctl.rebuild",
    "kv.holdings",
    "kv.users",
    "shard.waiters",
    "shard.reads",
    "raft.members",
    "raft.report",
    "kv.transfer",
    "kv.raise_level",
    "ctl.heartbeat",
    "ctl.node_admin",
    "node.found",
}


def expected(call: calls.Call, kind: str) -> bool:
    if kind == NODE and call.nodes_too:
        return call.method not in OWN_GROUP_ONLY
    return kind in ALLOWED[call.permission] and not (kind == NODE and call.method in OWN_GROUP_ONLY)


async def denied(dialer: TcpDialer, address: str, call: calls.Call) -> bool:
    code, _ = parse_reply(await dialer.call(address, call.method, b"", 20.0))
    return code is Code.DENIED


async def check_raft_messages_are_dropped(
    cluster: str, group: str, callers: Iterable[tuple[Credentials, Tls | None]]
) -> None:
    """`raft` messages have no reply, so a changed term shows that a replica accepted one. No caller belongs to
    its group.
    """
    vote = Envelope(2, 1, 99, RequestVote(False, 9, 98, True))
    batch = encode_batch(cluster, 1, "127.0.0.1:1", [vote])
    terms = set()
    for who, tls in callers:
        connection = Connection(group, lambda: cluster, lambda: None, client_context_factory(tls), who)
        connection.send_message("raft", batch)
        # This call is handled after the message.
        code, body = parse_reply(await connection.call("kv.status", b"", 20.0))
        if code is Code.OK:
            terms.add(json.loads(body)["term"])
        await connection.close()
    assert len(terms) == 1 and max(terms) < 99


def status_of(channel: grpc.Channel, path: str, metadata: Sequence[tuple[str, str]] = ()) -> grpc.StatusCode:
    """The status code of an empty call. A watch is cancelled after its first reply."""
    try:
        if path.endswith("/Watch"):
            answers = channel.unary_stream(path)(b"", timeout=20, metadata=metadata)
            next(answers)
            answers.cancel()
        else:
            channel.unary_unary(path)(b"", timeout=20, metadata=metadata)
    except grpc.RpcError as error:
        return error.code()
    return grpc.StatusCode.OK
