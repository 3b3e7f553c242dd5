"""Feature levels, which keep a new command out of a log until every replica can apply it.

    feature_levels.py   raises the level of one Raft group, by itself up to the minimum level

It may import `raft/`, `shardctrler/` and `wire/`.
"""
