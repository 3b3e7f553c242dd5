"""The RPC layer: multiplexed calls over one long-lived TCP connection, a *stream*, for each address.

Begin with `stream.py`, which has the format and what both ends share. A call passes these files in order:

    retries.py          finds a group's leader, and repeats attempts with backoff
    attempts.py         one attempt, which times out only if it makes no progress
    interface.py        `Dialer`, which the simulator and several wrappers implement too
    dialer.py           the client's end: dials on demand, and matches replies to calls
    server_stream.py    the server's end: authorizes each call, and passes it to the handler

A new stream passes these:

    resolver.py         looks up the host, and survives a failing name server; callers use `lookups.py`
    candidates.py       races the addresses of a host that has several
    acceptor.py         admits the connection within limits, which `fairness.py` shares among callers
    tls_handshakes.py   limits the rate of TLS handshakes
    listener.py         the main port, which tells streams from gRPC connections
    handshake.py        authenticates both ends

Special cases:

    blocking_stream.py      a stream that a blocking caller uses from its own thread
    message_size.py         turns a request or a reply that is too large for a message into an error
    partial_replies.py      lets a long poll send results while it goes on
    held_calls.py           keeps the calls that a server holds back from blocking their stream
    relayed_calls.py        the format of a call that goes around a broken link (`raft/relay/`)
    handoff.py              passes gRPC connections from a node to its replicas
    ready_connection.py     replies to a readiness or liveness probe
    abandoned_replicas.py   keeps a client from returning to the replicas that a recovery has abandoned

`status.py`, `clock_poll.py` and `users_poll.py` are small calls that several packages need.

It may import `wire/`.
"""
