"""The binary formats of key-value requests and replies. Clerks and servers share them, and they do no I/O.

Begin with `frames.py`. A clerk packs a batch of operations into a *frame*, and the server replies with their
results. A write frame also goes into the Raft log, so replicas of later releases must still read it.

    frames.py           the layout of frames and replies, and the table of all operations
    small_frames.py     faster code for the same bytes, if a frame is small
    packed_pairs.py     divides and joins pages of pairs without unpacking them
    effects.py          what each kind of write does to a key
    features.py         the feature level that a group needs for each feature
    user_sessions.py    gives each user separate sessions

The arguments and results of single operations in a frame:

    versions.py         conditions on a key's version
    ttl.py              TTLs and leased keys; `short_ttls.py` detects TTLs under one second
    entries.py          a key's value, version and TTL, read at once
    transactions.py     transactions, and the messages of two-phase commit
    separate_writes.py  independent writes that share the commit of one transaction
    causality.py        the cluster time in those messages

The calls that have messages of their own:

    watches.py          the long polls of watches, and resume tokens
    history.py          pages of the change log; `log_summary.py` says what that log covers
    snapshots.py        read snapshots
    read_fences.py      read fences
    lock_queue.py       waiting for a lock
    wait_queue.py       the queue in which transactions wait for contended keys

`key_ranges.py` has the sets of key ranges that some of these messages carry.

It may import `wire/`.
"""
