"""`ShardAdmin` and `AsyncShardAdmin`, with which programs read and change the shard map.

`blocking_admin.py` is generated from `async_admin.py`. Both let `drivers.py` run the functions of `calls.py`,
which return the types of `results.py`.

It may import `admin/*.py`, `admin/shard_map/`, `client/`, `observe/`, `shardctrler/` and `wire/`.
"""
