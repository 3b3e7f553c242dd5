"""`ShardAdmin` and `AsyncShardAdmin`, with which programs read and change the shard map.

`scripts/unasync.py` generates `blocking_admin.py` from `async_admin.py`. Both let `drivers.py` run the
functions of `calls.py`, which return the types of `results.py`. Add-ons also use `internal.py`.

It may import `admin/*.py`, `admin/data/`, `admin/shard_map/`, `client/`, `observe/`, `planning/`,
`shardctrler/` and `wire/`.
"""
