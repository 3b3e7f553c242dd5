"""The files that a process keeps beside its replica's log, in the data directory.

A process checks the identity and the level before it opens the replica, and updates the files while it runs.
Begin with `identity.py`:

    identity.py                 the cluster, group and replica to which the directory belongs
    level_guard.py              records the feature level, so that older releases reject the directory
    controller_addresses.py     caches the controllers' addresses
    recovered_members.py        shows a node what the log says about recoveries
    pauses.py                   the lock with which another process makes a node stop the replica

`shardkv_ops/process/file_names.py` lists all files of a data directory.

It may import `planning/`, `process/*.py`, `raft/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
