"""The wire format of a readiness probe. Both ends import it, so it must cost a probe no further import.

The probe sends `REQUEST` to the main port of a node or replica, within TLS if the port has that. It needs no
login. The server sends its reply to the call `node.ready`, and closes the connection.

The gRPC health check cannot serve this purpose, because a node without replicas has no gRPC server, and a
status carries no reason.
"""

# The request must have at least `HEAD_BYTES` (`rpc/acceptor.py`), because a listener wakes up for no fewer.
REQUEST = b"READY?\n"
READY = b"\0"  # This is the whole reply of a server that is ready: `Code.OK` of `wire/calls.py`.
NOT_READY = b"\3"  # This is `Code.RETRY`. The reason follows as text.
MAX_REPLY_BYTES = 4096  # A longer reason is truncated.
