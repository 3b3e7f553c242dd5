"""The leader's part in the expiry of keys: it logs the elapsed time, and proposes the ticks that
delete them.

It may import `raft/`, `server/`, `state/` and `wire/`.
"""
