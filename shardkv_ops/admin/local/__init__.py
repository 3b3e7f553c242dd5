"""The steps of `up` and `down`: they plan a cluster of `shardkv_ops/local/`, start it, and join its groups.

It may import `admin/*.py`, `admin/shard_map/`, `client/`, `local/`, `observe/`, `process/`, `shardctrler/` and
`wire/`.
"""
