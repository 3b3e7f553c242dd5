"""Translates between the operations of the model and the messages of kv.proto."""

from collections.abc import Sequence
from math import inf
from typing import Any

from shardkv import shardkv_pb2 as pb
from tests.sim.shared.history import Call
from tests.sim.shared.model import UNSEEN, Operation


def milliseconds(ttl: float | None) -> int:
    return round(1000 * (ttl or 0))


def request_of(operation: Operation, want_version: bool = True) -> tuple[str, Any]:
    """The method and the request of an operation on one key."""
    key, value, expected = operation.key, operation.argument, operation.expected
    ttl_ms = milliseconds(operation.ttl)
    match operation.kind:
        case "get":
            return "Get", pb.GetRequest(key=key, want_version=want_version)
        case "ttl":
            return "Ttl", pb.TtlRequest(key=key)
        case "put":
            return "Put", pb.PutRequest(key=key, value=value, ttl_ms=ttl_ms)
        case "append":
            return "Append", pb.AppendRequest(key=key, value=value)
        case "delete":
            return "Delete", pb.DeleteRequest(key=key)
        case "cas":
            return "Cas", pb.CasRequest(key=key, expected=expected, value=value, ttl_ms=ttl_ms)
        case "incr":
            return "Incr", pb.IncrRequest(key=key, by=operation.argument, ttl_ms=ttl_ms)
        case "expire":
            return "Expire", pb.ExpireRequest(key=key, ttl_ms=ttl_ms)
        case "put_if":
            return "PutIf", pb.PutIfRequest(key=key, value=value, version=expected, ttl_ms=ttl_ms)
        case "delete_if":
            return "DeleteIf", pb.DeleteIfRequest(key=key, version=expected)
    raise ValueError(f"the service has no operation {operation.kind!r}")


def record_reply(call: Call, request: Any, reply: Any) -> None:
    """Record the result of a call with one operation."""
    (operation,) = call.operations
    match operation.kind:
        case "get":
            operation.result = value_of(reply)
            if request.want_version:
                call.operations.append(Operation("version", operation.key, result=reply.version))
        case "ttl":
            seconds = reply.ttl_ms / 1000 if reply.HasField("ttl_ms") else inf
            operation.result = seconds if reply.found else None
        case "delete" | "expire":
            operation.result = reply.existed
        case "cas":
            operation.result = reply.swapped
        case "incr":
            operation.result = reply.value
        case "put_if":
            operation.result = reply.version if reply.done else None
        case "delete_if":
            operation.result = reply.done


def value_of(reply: pb.GetReply) -> bytes | None:
    return reply.value if reply.found else None


def change_of(item: pb.Item) -> tuple[bytes, bytes | None, int, object]:
    """The key, the value, the version and the previous value in the event of a stream."""
    previous = item.previous if item.HasField("previous") else None
    value = None if item.absent else item.value
    return item.key, value, item.version, previous if item.previous_known else UNSEEN


def batch_request(operations: Sequence[Operation], want_versions: bool) -> pb.BatchRequest:
    return pb.BatchRequest(operations=[{each.kind: request_of(each, want_versions)[1]} for each in operations])


def txn_request(
    reads: Sequence[Operation],
    expectations: Sequence[Operation],
    writes: Sequence[Operation],
    want_results: bool,
) -> pb.TxnRequest:
    request = pb.TxnRequest(read=[read.key for read in reads], want_results=want_results)
    for expectation in expectations:
        if expectation.kind == "get":
            request.expect.add(key=expectation.key, value=expectation.result)
        else:
            request.write.add(key=expectation.key, expect_version=expectation.result)
    for write in writes:
        field = "add" if write.kind == "incr" else write.kind
        argument = True if write.argument is None else write.argument
        request.write.add(key=write.key, ttl_ms=milliseconds(write.ttl), **{field: argument})
    return request


def is_repeated_reply(first: Any, later: Any) -> bool:
    """Whether the repetition of a write may get the `later` reply."""
    match first:
        case pb.BatchReply():
            pairs = zip(first.results, later.results, strict=True)
            return all(old == new or new.WhichOneof("what") in ("get", "ttl", "error") for old, new in pairs)
        # kv.proto: `incomplete` is "True if the call was a repetition, and `read` and `results` are missing".
        case pb.TxnReply() if first.incomplete or later.incomplete:
            return first.done == later.done
    return first == later
