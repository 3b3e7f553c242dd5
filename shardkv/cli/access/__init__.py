"""The commands for certificates, users and quotas. Their rules are in `shardkv/admin/access/`."""
