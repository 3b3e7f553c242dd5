"""The commands that read or change the shard map. Their rules are in `shardkv_ops/admin/shard_map/`.

`change_map.py` has join, leave, move, split, merge and rebalance, and `map_preview.py` prints their dry runs.
`rebuild_map.py` and `rebuild_preview.py` are for a lost map. `up` reports splits and moves too, so their
wording is in `shared/map_changes.py`. A new option usually belongs in `shardkv_ops/admin/api/` too.

It may import `admin/`, `cli/shared/`, `local/`, `observe/`, `shardctrler/` and `wire/`.
"""
