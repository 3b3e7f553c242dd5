"""The commands for an application's data. Most of them call a blocking clerk.

`keys.py` has get, put, scan and their relatives. Each other file has the commands that it is named for, and
`lock_supervisor.py` ends the program of `shardkv lock` before its lease ends.

It may import `admin/`, `cli/shared/`, `client/`, `observe/`, `process/inspection.py`, `shardctrler/` and
`wire/`.
"""
