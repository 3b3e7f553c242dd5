"""Turns a call whose request or reply is too large for a message into an error that says so.

The receiver of such a message would close the stream. The caller would take that for a failure of the network,
and repeat the call for ever.
"""

from shardkv.wire.calls import CALLS, Code, Permission, reject
from shardkv.wire.rpc.stream import MAX_PAYLOAD_BYTES
from shardkv.wire.util.text import format_mib

# These calls change no data. Any other may have had its effect by the time that it has a reply.
READ_ONLY_CALLS = frozenset(
    [method for method, call in CALLS.items() if call.permission in (Permission.READ, Permission.USER)]
    + ["kv.undecided", "kv.holdings", "kv.log", "kv.view", "shard.pull"]
    + ["ctl.export", "ctl.accounts", "ctl.users"]
)


def sendable_reply(method: str, reply: bytes) -> bytes:
    """The reply itself, or a rejection if it is too large."""
    if len(reply) <= MAX_PAYLOAD_BYTES:
        return reply
    cause = _describe(f"the reply to {method}", len(reply))
    if method in READ_ONLY_CALLS:
        return reject(Code.BAD_REQUEST, f"{cause}: request less at a time")
    # Clients of all releases take `BAD_REQUEST` to mean that nothing was done. With this code, they try until
    # their timeout, and then report an unknown outcome with this text.
    return reject(Code.RETRY, f"{cause}, and the call may have had its effect")


def reject_large_request(method: str, request: bytes) -> bytes:
    """The reply to a request that is too large to be sent."""
    cause = _describe(f"the request of {method}", len(request))
    return reject(Code.BAD_REQUEST, f"{cause}: send less at a time")


def _describe(subject: str, size_bytes: int) -> str:
    return f"{subject} has {size_bytes:,} bytes, but a message may have at most {format_mib(MAX_PAYLOAD_BYTES)}"
