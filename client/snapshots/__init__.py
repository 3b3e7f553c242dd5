"""Takes read snapshots, and reads them. The calls are in `client/_async/snapshots.py`.

It may import `client/`, `shardctrler/` and `wire/`.
"""
