"""The path of a read frame: the read barrier, time slicing, pages of ranges and read-set validation.

Begin with `path.py`, which admits a frame and awaits its barrier.

    batched_gets.py  lets the frames with a single get share a barrier
    reader.py        executes a frame in time slices, within its `budget.py`, and after `prefetching.py`
    one_instant.py   ends a small reply before a pause could tear it
    operations.py    executes each kind of read, with the ranges of `pages.py`
    validation.py    checks whether a transaction's reads are still valid
    read_fences.py   checks that keys have not changed while a clerk was reading several groups

It may import `raft/`, `server/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
