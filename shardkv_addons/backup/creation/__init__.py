"""Makes a backup of a running cluster, once or on a schedule.

A backup opens a view (storage snapshot) of each group, and then chooses one time for all groups. It copies the
views, and each group's log up to that time, into chunks, and writes the manifest last. Begin with `create.py`:

    create.py               runs those steps
    copy_set.py             finds the groups that the backup needs, and keeps one usable copy of each
    backup_point.py         chooses the backup's time and each log's last entry
    log_tail.py             copies the entries after a group's view
    ownership_replay.py     computes which shards the group owns at each of those entries
    group_copy.py           copies one group's view
    confirmation.py         compares the copy with the digests of the group's replicas
    chunk_writer.py         writes the chunks that the store lacks
    schedule.py             makes backups at intervals, and prunes the old ones

It may import `backup/*.py`, `backup/archiving/`, `backup/history/`, `backup/retention/` and `backup/stores/`.
"""
