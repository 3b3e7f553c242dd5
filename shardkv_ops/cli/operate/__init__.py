"""The commands that observe a running cluster, and manage its replicas and nodes.

Begin with `status.py`. What it and `top.py` conclude is in `shardkv_ops/observe/`. The rules of `members.py`
are in `shardkv_ops/admin/members/`. `probe.py` is the fast path of `health`, for the probes of containers.

It may import `admin/`, `cli/shared/`, `local/`, `observe/`, `planning/`, `raft/`, `shardctrler/` and `wire/`.
"""
