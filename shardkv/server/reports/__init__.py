"""What a replica reports about its shards: their status, their sizes and their load.

It may import `raft/`, `server/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
