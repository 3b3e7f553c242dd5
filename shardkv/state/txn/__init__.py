"""The state machine's side of transactions: single-group transactions and two-phase commit participants.

It may import `raft/`, `shardctrler/`, `state/` and `wire/`.
"""
