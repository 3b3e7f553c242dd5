"""The protocols between shardkv processes. This layer does not depend on consensus, sharding or storage.

- `calls.py`: the table of all RPCs with their permissions, and the reply codes.
- `rpc/`: the transport. A process dials a peer once and multiplexes RPCs over that stream. A server has one
  port, with admission control that keeps unauthenticated connections from blocking it.
- `security/`: authentication by shared secret or mutual TLS, and the rotation of secrets and certificates.
- `kv/`: the binary formats of key-value requests: frames, transactions, TTLs and watches.
- `util/`: small utilities that the client and the servers share.
- `sessions.py`: client sessions, by which a state machine recognizes a retried write. A client dates its writes
  by `estimated_clock.py`.
- `status.py`, `brief_status.py` and `handover_reasons.py`: the fields of a replica's status.

It may import `wire/`.
"""
