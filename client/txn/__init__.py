"""The client side of transactions: their API, the write buffer and the coordinator of two-phase commit.

Begin with `_async/transactions.py`. An interactive transaction passes these files in order:

    _async/transactions.py              begins it, and runs it again after a conflict
    functions.py        passes it to the caller's function, and `blocks.py` detects a nested one
    buffer.py           records its reads and writes; `atomic.py` builds a one-shot transaction instead
    commit/coordinator.py      commits it across groups, in the parts that `participants.py` makes
    commit/turns.py     queues for its keys after a conflict, in the ranges of `covers.py`
    commit/pollers.py         lets only a few transactions of a clerk poll for one key

`scanned_ranges.py` keeps the buffer's ranges, and `commit/part_sizes.py` has the servers' limits for parts.
`idempotent.py` runs a transaction under its caller's identity, and `interruptions.py` handles the exceptions of
signal handlers. `contention.py` has the local locks by which a clerk's callers take turns after a conflict.
"""
