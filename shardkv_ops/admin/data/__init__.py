"""Operations on a cluster's data: imports and exports, retained changes and undecided transactions.

It may import `admin/*.py`, `admin/shard_map/`, `backup/`, `client/`, `load_dump/`, `observe/`, `shardctrler/`
and `wire/`.
"""
