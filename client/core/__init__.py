"""The clerk's core: it executes operations exactly once and in order, and knows no feature.

Begin with `clerk_core.py`. An operation passes these files in order:

    requests.py         checks the arguments of a call against the servers' `limits.py`
    operations.py       defines the operation, and the sessions by which servers recognize a retried write
    clerk_core.py       admits it; `pipelining.py` submits many with one waiter
    operation_table.py  keeps it until it ends, and orders the writes to each key
    in_doubt.py         holds it back behind writes with an unknown outcome, which `span_index.py` finds
    transport/          routes it, sends it in a frame with others, handles the reply, and retries it
    commit/             takes over if it is a transaction that spans several groups
    deadlines.py        times it out

`runtime/` deals with threads, interruptions and forks.

It may import `client/core/`, `client/errors.py`, `shardctrler/` and `wire/`.
"""
