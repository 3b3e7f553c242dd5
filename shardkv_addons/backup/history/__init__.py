"""The format of the archive, and what the archive shows about a cluster's past.

A restore reads each group's log, dates its entries, cuts all logs at one time, and takes each key range from
the group that held it last. The first six files follow that order. Begin with `archive.py`:

    archive.py          the archive's objects: segments of logs, and watermarks
    log_reader.py       reads one group's log, and finds its last entry at a time
    log_samples.py      downsamples the log's timestamps
    entry_times.py      estimates when each entry was written, although clocks may be wrong
    consistent_cut.py   extends the cut until it divides no transaction and no migration
    last_holders.py     chooses the group from which each key range is restored
    recovery_window.py  computes the latest time to which a backup can be restored
    archive_check.py    verifies the archive's objects after a backup
    incidents.py        finds the recoveries and lost groups, in which writes may have been lost
    last_freeze.py      finds the last migration whose target may have failed
    account_records.py  stores and reads each version of the users, quotas and revocations

It may import `backup/*.py` and `backup/stores/`.
"""
