"""The load generator of `shardkv bench`.

It may import `client/`, `shardctrler/` and `wire/`.
"""
