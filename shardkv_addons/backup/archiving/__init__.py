"""The archiver, which copies the groups' committed logs to a store. `history/archive.py` has the format.

In each round, it stores the new entries of every group, and then advances the watermarks, which say how far the
archive is complete. Begin with `archiver.py`:

    archiver.py         runs the rounds
    roster.py           tracks which groups belong to the archive
    admission.py        opens and closes the groups' watermarks as the roster changes
    watermarks.py       writes the watermarks
    leases.py           makes the replicas keep the entries that are not stored yet

It may import `backup/*.py`, `backup/history/`, `backup/retention/` and `backup/stores/`.
"""
