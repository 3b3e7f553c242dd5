"""The controller's replicated access control data: users, permissions and quotas.

It may import `raft/`, `shardctrler/` and `wire/`.
"""
