"""Retention: which backups a store has, and which of them may be deleted.

A deletion removes a manifest, and then sweeps the chunks that no other manifest names. Begin with `catalog.py`:

    catalog.py          lists, verifies and deletes backups
    gc_lock.py          keeps a sweep from running at the same time as a backup
    removal_notices.py  makes a backup avoid the chunks that a suspended sweep may still remove
    reserve.py          keeps room for the lock and the notices in a full store
    location_owner.py   keeps a second cluster from writing to a store
    incident_holds.py   exempts the last intact backup before an incident from pruning
    corrupt_backups.py  remembers the backups that have failed their verification

It may import `backup/*.py`, `backup/history/` and `backup/stores/`.
"""
