"""Backup and restore: consistent snapshots, continuous log archiving, and point-in-time recovery.

This code runs in the commands, as a client of the cluster. `creation/` copies the state of each group to a
store, and `archiving/` keeps adding the groups' logs to it. `restoring/` loads a backup, replays the archived
logs up to the requested time, and writes the result to a cluster.

Begin with `manifest.py`, and then read `creation/create.py`. These files are shared by the folders:

    manifest.py         the format of a backup, and `BackupError`
    source.py           reads a group's data and log from its replicas
    complete_map.py     rejects a shard map that awaits its rebuild
    known_levels.py     rejects data whose feature level is too new
    release_0_1.py      converts the formats of release 0.1

The folders build on each other in this order:

    stores/             the directory or S3 bucket that holds the objects, and their encryption
    history/            the format of the archive, and what it shows about the cluster's past
    retention/          lists, verifies and deletes backups
    archiving/          the archiver, which writes the archive
    creation/           makes a backup, once or on a schedule
    restoring/          restores a cluster, or puts keys back
    admin/              the steps of the archiver's and the restores' commands
    cli/                the commands
"""
