"""The commands that observe a running cluster, and manage its replicas and nodes.

What `status` and `top` conclude is in `shardkv/observe/`, and the rules for members are in
`shardkv/admin/members/`. `probe.py` is the fast path of `health`, for the probes of containers.

It may import `admin/`, `cli/shared/`, `local/`, `observe/`, `raft/`, `shardctrler/` and `wire/`.
"""
