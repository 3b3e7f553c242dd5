"""The request of `node.relay` and `node.forward`: a call that the receiver should pass on.

The body of a successful reply is the callee's whole reply. Any other reply means that the route has failed.
"""

import struct
from typing import NamedTuple

from shardkv.wire.calls import Code, Unreachable, parse_reply
from shardkv.wire.rpc.attempts import MAX_ATTEMPT_SECONDS
from shardkv.wire.rpc.interface import Dialer

RELAY = "node.relay"  # The caller belongs to the receiver's group. The callee may be any process.
FORWARD = "node.forward"  # The callee belongs to the receiver's group. The caller may be any process.
PROBE = "node.ready"  # Any reply to this call proves that a route works.

# Only these calls are passed on. Each may be executed twice, as it is when its caller retries it.
_TO_GROUPS = ("shard.pull", "shard.serves", "shard.settle")
_TO_CONTROLLERS = ("ctl.changes", "ctl.query", "ctl.claim", "ctl.report", "ctl.admin", "ctl.accounts")
GROUP_CALLS = frozenset([*_TO_GROUPS, *_TO_CONTROLLERS])  # A group makes these, and a controller the next ones.
CONTROLLER_CALLS = frozenset(
    ["kv.status", "kv.holdings", "kv.transfer", "raft.report", "raft.members", "node.users"]
)
SUPERVISOR_CALLS = frozenset(["ctl.heartbeat"])
RELAYED_CALLS = GROUP_CALLS | CONTROLLER_CALLS | SUPERVISOR_CALLS | {PROBE}

_HEADER = struct.Struct("<IHB")  # The timeout in milliseconds, and the lengths of the address and the method.


class RelayedCall(NamedTuple):
    """The arguments of `Dialer.call`."""

    address: str  # It is empty on the last hop of `node.forward`, whose receiver is the callee.
    method: str
    payload: bytes
    timeout: float

    def through(self, address: str, method: str) -> RelayedCall:
        """The call that makes the replica at `address` pass this one on. `method` is RELAY or FORWARD."""
        return RelayedCall(address, method, self.pack(), self.timeout)

    def pack(self) -> bytes:
        address, method = self.address.encode(), self.method.encode()
        timeout_ms = int(1000 * min(self.timeout, MAX_ATTEMPT_SECONDS))
        return b"".join([_HEADER.pack(timeout_ms, len(address), len(method)), address, method, self.payload])

    @classmethod
    def unpack(cls, data: bytes) -> RelayedCall:
        """Raises ValueError."""
        if len(data) < _HEADER.size:
            raise ValueError("the relayed call has no header")
        timeout_ms, address_bytes, method_bytes = _HEADER.unpack_from(data)
        method_at = _HEADER.size + address_bytes
        payload_at = method_at + method_bytes
        if len(data) < payload_at:
            raise ValueError("the relayed call is truncated")
        address, method = data[_HEADER.size : method_at].decode(), data[method_at:payload_at].decode()
        return cls(address, method, data[payload_at:], min(timeout_ms / 1000, MAX_ATTEMPT_SECONDS))


class Route(NamedTuple):
    """The addresses of the replicas through which a call goes. One of them may be empty."""

    relay: str  # A replica of the caller's group.
    forwarder: str  # A replica of the callee's group.

    @property
    def first_hop(self) -> str:
        return self.relay or self.forwarder

    def __str__(self) -> str:
        return " and ".join(filter(None, self))

    async def send(self, dialer: Dialer, call: RelayedCall) -> bytes:
        """Return the callee's reply. Raises Unreachable."""
        hops = [hop for hop in ((self.forwarder, FORWARD), (self.relay, RELAY)) if hop[0]]
        outermost = call
        for address, method in hops:
            outermost = outermost.through(address, method)
        try:
            reply = await dialer.call(*outermost)
            for _ in hops:
                code, reply = parse_reply(reply)
                if code is not Code.OK:
                    raise Unreachable(reply.decode(errors="replace"))
        except (Unreachable, ValueError) as error:
            # This is a plain Unreachable, because a failed handshake on the way says nothing about the callee.
            raise Unreachable(f"{call.address}: no reply through {self} ({error})") from None
        return reply
