"""Creates tokens, revokes certificates, and describes the processes that have not confirmed a change.

It may import `admin/*.py`, `process/`, `shardctrler/` and `wire/`.
"""
