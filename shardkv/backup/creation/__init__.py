"""Makes a backup of a running cluster, once or on a schedule.

A backup copies a view (storage snapshot) of each group into chunks. It then chooses one time for all groups,
copies each group's log up to that time, and writes the manifest last. Begin with `create.py`:

    create.py           runs those steps
    copy_set.py         finds the groups that the backup needs, and keeps one usable copy of each
    group_copy.py       copies one group's view
    chunk_writer.py     writes the chunks that the store lacks
    confirmation.py     compares the copy with the digests of the group's replicas
    log_tail.py         copies the entries after the view
    ownership_replay.py computes which shards the group owns at each of those entries
    backup_point.py     chooses the backup's time and each log's last entry
    schedule.py         makes backups at intervals, and prunes the old ones
"""
