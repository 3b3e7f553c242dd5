"""Operations on a cluster's data: imports and exports, retained changes and undecided transactions.

It may import `admin/*.py`, `client/`, `interchange/`, `observe/`, `shardctrler/` and `wire/`.
"""
