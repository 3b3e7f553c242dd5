"""Restores a cluster to an earlier time, or puts missing keys back into a running one.

A restore chooses a backup and a time, rebuilds each group on this machine's disk, and only then writes to the
cluster. Begin with `restore.py`:

    restore.py              runs those steps
    restore_point.py        chooses the cluster, the backup and the time
    rebuilt_group.py        loads one group's state, and replays its log
    cut_window.py           finds a complete cut if the archive ends within a transaction or a migration
    slices.py               measures the rebuilt data in small key ranges
    layout.py               decides whether the empty cluster's shards must change, so that those ranges fit
    cluster_writer.py       locks the cluster's shards, writes the data, and reopens them
    restored_accounts.py    computes the users and quotas to restore
    put_back.py             copies only the keys that the cluster lacks
    loss_points.py          chooses its times for --before-loss
    incident_times.py       dates the incidents in which writes may have been lost
    incident_advice.py      words the warnings about them

It may import `backup/*.py`, `backup/history/`, `backup/retention/` and `backup/stores/`.
"""
