"""The wire format of readiness and liveness probes. Both ends import it, so it must cost no further import.

A probe sends its request to the main port of a node or replica, which replies and closes the connection. It
needs no login. If the port has TLS, a probe from the server's own machine needs no TLS either. A probe is a new
process, so it would load TLS files that the running server has rightly rejected. One bad renewal would then
make Kubernetes restart all pods together.

The gRPC health check cannot serve this purpose, because a node without replicas has no gRPC server, and a
status carries no reason.
"""

# A request must have at least `HEAD_BYTES` (`rpc/acceptor.py`), because a listener wakes up for no fewer.
REQUEST = b"READY?\n"  # The server sends its reply to the call `node.ready`.
READY = b"\0"  # This is the whole reply of a server that is ready: `Code.OK` of `wire/calls.py`.
NOT_READY = b"\3"  # This is `Code.RETRY`. The reason follows as text.
MAX_REPLY_BYTES = 4096  # A longer reason is truncated.

# The server's event loop replies with one of the three statuses, which is that of a gRPC health check.
LIVENESS_REQUEST = b"ALIVE?\n"
SERVING = "SERVING"
NOT_SERVING = "NOT_SERVING"
NO_REPLICAS = "NO_REPLICAS"  # The server is a node that is meant to have no group replica.


def is_same_machine(own_ip: str, peer_ip: str) -> bool:
    """Whether a connection between these addresses stays within one machine, or within one pod."""
    return peer_ip == own_ip or peer_ip.startswith("127.")
