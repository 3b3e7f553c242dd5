"""Operations on a cluster's data: room for bulk writes, retained changes and undecided transactions.

It may import `admin/*.py`, `admin/shard_map/`, `client/`, `observe/`, `shardctrler/` and `wire/`.
"""
