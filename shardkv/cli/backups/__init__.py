"""The commands `backup …`, `restore`, `upgrade` and `admin abort-restore`, and their options.

Their steps are in `shardkv/admin/backups/`, and the mechanisms in `shardkv/backup/`.

It may import `admin/`, `backup/`, `cli/shared/`, `node/`, `observe/`, `process/` and `wire/`.
"""
