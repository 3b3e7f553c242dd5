"""Recovery after the controllers lost their state, or a group lost its data.

It may import `raft/`, `shardctrler/` and `wire/`.
"""
