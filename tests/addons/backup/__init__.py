"""The tests of backups, their stores and schedule, the archive of Raft logs, and restores.

Most use a store in memory, alone or with a simulated cluster. Some start real processes or a local S3 server.
Begin with `test_create.py`, which makes backups, and then read `test_restore.py`.

    in_memory.py           a backup store in memory
    restoring.py           sample backups, and restores of them into a simulated cluster
    small_disks.py         simulated clusters whose disks hold only a part of the data
    archived_logs.py       archived Raft logs in memory, and point-in-time restores from them
    two_phase_logs.py      such logs of two groups, with transactions over both
    busy_cluster.py        backups of a simulated cluster whose map keeps changing
    scheduled_cluster.py   a cluster and a store without I/O, for the tests of the schedule
    large_cluster.py       a cluster of many groups and a distant store, for the tests of the archiver
    object_servers.py      local S3 servers, at which `s3_stores.py` opens stores
"""
