"""The throwaway cluster and the pytest fixtures. Applications import them from `shardkv/testing.py`.

`cluster.py` starts the cluster, `plugin.py` has the fixtures, and `initial_map.py` resets the map between
tests.

It may import `admin/`, `client/`, `local/`, `process/`, `shardctrler/` and `wire/`.
"""
