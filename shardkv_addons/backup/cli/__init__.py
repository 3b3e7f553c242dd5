"""The commands `backup …`, `restore`, `upgrade` and `admin abort-restore`, and their options.

Their steps are in `shardkv_addons/backup/admin/`, and the mechanisms in `shardkv_addons/backup/`.

It may import `backup/`.
"""
