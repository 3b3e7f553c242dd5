"""The path of a read frame: the read barrier, time slicing, pages of ranges and read-set validation.

It may import `raft/`, `server/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
