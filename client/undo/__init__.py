"""Reverts the retained changes of a period. `client/_async/undo.py` has the call, and does the I/O.

It may import `client/`, `shardctrler/` and `wire/`.
"""
