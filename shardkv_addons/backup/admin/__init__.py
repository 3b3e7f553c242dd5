"""Runs the archiver and restores. The mechanisms are in `shardkv_addons/backup/`.

`archiving.py` keeps the archiver running that `archive_job.py` sets up. `restore.py` fills an empty cluster,
and `put_back.py` puts missing keys into a running one.

It may import `backup/`.
"""
