"""A minimal etcd client on grpcio, which does no more work for a call than a generated stub.

The messages have only those fields of etcd's v3 API that the benchmark uses.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from shardkv import Tls

Field = descriptor_pb2.FieldDescriptorProto
RANGE = {1: ("key", Field.TYPE_BYTES), 2: ("range_end", Field.TYPE_BYTES)}
# Each message maps a field number to the field's name and its type, which is a scalar type or another message.
# A list of one message is a repeated field.
MESSAGES: dict[str, dict[int, tuple[str, Any]]] = {
    "Header": {2: ("member_id", Field.TYPE_UINT64)},
    "KeyValue": {
        1: ("key", Field.TYPE_BYTES),
        3: ("mod_revision", Field.TYPE_INT64),
        5: ("value", Field.TYPE_BYTES),
    },
    "PutRequest": {
        1: ("key", Field.TYPE_BYTES),
        2: ("value", Field.TYPE_BYTES),
        3: ("lease", Field.TYPE_INT64),
    },
    "PutResponse": {1: ("header", "Header")},
    "RangeRequest": {**RANGE, 8: ("keys_only", Field.TYPE_BOOL), 9: ("count_only", Field.TYPE_BOOL)},
    "RangeResponse": {1: ("header", "Header"), 2: ("kvs", ["KeyValue"]), 4: ("count", Field.TYPE_INT64)},
    "DeleteRangeRequest": RANGE,
    "DeleteRangeResponse": {2: ("deleted", Field.TYPE_INT64)},
    "Compare": {
        2: ("target", Field.TYPE_INT32),
        3: ("key", Field.TYPE_BYTES),
        6: ("mod_revision", Field.TYPE_INT64),
        7: ("value", Field.TYPE_BYTES),
    },
    "RequestOp": {1: ("range", "RangeRequest"), 2: ("put", "PutRequest")},
    "ResponseOp": {1: ("range", "RangeResponse")},
    "TxnRequest": {1: ("compare", ["Compare"]), 2: ("success", ["RequestOp"])},
    "TxnResponse": {2: ("succeeded", Field.TYPE_BOOL), 3: ("responses", ["ResponseOp"])},
    "WatchCreateRequest": RANGE,
    "WatchRequest": {1: ("create", "WatchCreateRequest")},
    "Event": {2: ("kv", "KeyValue")},
    "WatchResponse": {11: ("events", ["Event"])},
    "LeaseGrantRequest": {1: ("ttl", Field.TYPE_INT64)},
    "LeaseGrantResponse": {2: ("id", Field.TYPE_INT64)},
    "LockRequest": {1: ("name", Field.TYPE_BYTES), 2: ("lease", Field.TYPE_INT64)},
    "LockResponse": {2: ("key", Field.TYPE_BYTES)},
    "UnlockRequest": {1: ("key", Field.TYPE_BYTES)},
    "UnlockResponse": {},
    "StatusRequest": {},
    "StatusResponse": {1: ("header", "Header"), 4: ("leader", Field.TYPE_UINT64)},
}
TIMEOUT_SECONDS = 30.0
COMPARE_MOD_REVISION, COMPARE_VALUE = 2, 3


@cache
def message_classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", syntax="proto3")
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        for number, (field, kind) in fields.items():
            label, item = (
                (Field.LABEL_REPEATED, kind[0]) if isinstance(kind, list) else (Field.LABEL_OPTIONAL, kind)
            )
            typed = {"type_name": item} if isinstance(item, str) else {"type": item}
            message.field.add(name=field, number=number, label=label, **typed)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in MESSAGES}


def open_channel(address: str, tls: Tls | None = None) -> grpc.Channel:
    options = [
        ("grpc.enable_http_proxy", 0),
        ("grpc.max_receive_message_length", -1),
        ("grpc.use_local_subchannel_pool", 1),  # Otherwise the channels of a process would share a connection.
    ]
    if tls is None:
        return grpc.insecure_channel(address, options)
    credentials = grpc.ssl_channel_credentials(tls.ca.read_bytes(), tls.key.read_bytes(), tls.cert.read_bytes())
    return grpc.secure_channel(address, credentials, options)


class EtcdClient:
    """Calls one member of an etcd cluster. Its reads are linearizable."""

    def __init__(self, address: str, tls: Tls | None) -> None:
        self.address = address
        self._channel, self._classes = open_channel(address, tls), message_classes()
        self._put, self._range = self._method("KV", "Put"), self._method("KV", "Range")
        self._txn, self._grant = self._method("KV", "Txn"), self._method("Lease", "LeaseGrant")
        delete = self._method("KV", "DeleteRange")
        self._kv_methods = {"Put": self._put, "Range": self._range, "Txn": self._txn, "DeleteRange": delete}
        self._lock, self._unlock = (self._method("Lock", name, "v3lockpb") for name in ("Lock", "Unlock"))

    @classmethod
    def of_leader(cls, addresses: Sequence[str], tls: Tls | None) -> EtcdClient:
        """Connect to the leader, which saves etcd the forwarding of each call."""
        for address in addresses:
            client = cls(address, tls)
            client.get(b"leader")  # This waits until the cluster has a leader.
            status = client._method("Maintenance", "Status")(client._classes["StatusRequest"]())
            if status.leader == status.header.member_id:
                return client
            client.close()
        raise RuntimeError("etcd changed its leader during the benchmark")

    def _method(self, service: str, name: str, package: str = "etcdserverpb") -> Any:
        request, response = self._classes[f"{name}Request"], self._classes[f"{name}Response"]
        path = f"/{package}.{service}/{name}"
        return self._channel.unary_unary(path, request.SerializeToString, response.FromString)

    def close(self) -> None:
        self._channel.close()

    def call(self, name: str, **fields: Any) -> Any:
        """Call a method of the service KV."""
        return self._kv_methods[name](self._classes[f"{name}Request"](**fields), timeout=TIMEOUT_SECONDS)

    def put(self, key: bytes, value: bytes) -> None:
        self._put(self._classes["PutRequest"](key=key, value=value), timeout=TIMEOUT_SECONDS)

    def get(self, key: bytes) -> bytes:
        found = self._range(self._classes["RangeRequest"](key=key), timeout=TIMEOUT_SECONDS).kvs
        return found[0].value if found else b""

    def try_to_add(self, amounts: dict[bytes, int]) -> bool:
        """Read existing counters, and add to them unless one has changed since. Returns whether it did."""
        request = self._classes["TxnRequest"]()
        for key, amount in amounts.items():
            (found,) = self._range(self._classes["RangeRequest"](key=key), timeout=TIMEOUT_SECONDS).kvs
            request.compare.add(target=COMPARE_MOD_REVISION, key=key, mod_revision=found.mod_revision)
            request.success.add(put={"key": key, "value": b"%d" % (int(found.value) + amount)})
        return self._txn(request, timeout=TIMEOUT_SECONDS).succeeded

    @contextmanager
    def watch(self, start: bytes, end: bytes) -> Iterator[Iterator[Any]]:
        """Yield the responses of a watch that has begun."""
        request, response = self._classes["WatchRequest"], self._classes["WatchResponse"]
        method = self._channel.stream_stream(
            "/etcdserverpb.Watch/Watch", request.SerializeToString, response.FromString
        )
        responses = method(iter([request(create={"key": start, "range_end": end})]))
        try:
            next(responses)
            yield responses
        finally:
            responses.cancel()

    def grant_lease(self, ttl: int) -> int:
        request = self._classes["LeaseGrantRequest"](ttl=ttl)
        return self._grant(request, timeout=TIMEOUT_SECONDS).id

    @contextmanager
    def lock(self, name: bytes, lease: int) -> Iterator[None]:
        key = self._lock(self._classes["LockRequest"](name=name, lease=lease), timeout=TIMEOUT_SECONDS).key
        try:
            yield
        finally:
            self._unlock(self._classes["UnlockRequest"](key=key), timeout=TIMEOUT_SECONDS)
