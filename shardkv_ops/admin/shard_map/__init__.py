"""Reads and changes the shard map. The controllers' side is in `shardctrler/`.

Begin with `map_changes.py`, which sends a change. `repetition.py` recognizes one that is made already, and
`preview.py` finds out what one would do. `map_wait.py` waits for its effect. A change that names keys
instead of shards is in `layouts.py`, and `arranger.py` takes its steps. Before a bulk write,
`slice_placement.py` assigns key ranges to groups within their disks' space, and `slice_assignment.py` moves
them. After a temporary load, `temporary_boundaries.py` undoes the balancer's splits. `following.py` describes
the changes as they happen.

It may import `admin/*.py`, `client/`, `observe/`, `planning/`, `shardctrler/` and `wire/`.
"""
