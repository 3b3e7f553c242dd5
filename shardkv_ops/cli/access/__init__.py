"""The commands for certificates, users and quotas. Their rules are in `shardkv_ops/admin/access/`.

It may import `admin/`, `cli/shared/`, `observe/`, `process/`, `shardctrler/` and `wire/`.
"""
