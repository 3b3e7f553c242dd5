"""A replica's side of read snapshots, the consistent views for clients. Raft's are in `raft/catch_up/`.

It may import `raft/`, `server/`, `state/`, `storage/` and `wire/`.
"""
