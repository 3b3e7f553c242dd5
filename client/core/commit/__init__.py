"""The commit of a transaction that spans several groups, and the grants at contended keys.

Begin with `coordinator.py`. This belongs to the core, because only the operation router finds out whether a
transaction spans several groups. What a program does before the commit is in `client/txn/`.

    coordinator.py   runs two-phase commit
    participants.py  splits a transaction into parts, whose sizes `part_sizes.py` limits, and counts the votes
    gates.py         lets the caller read other keys while those of the commit are locked
    tickets.py       waits for a grant at contended keys, with the help of `covers.py` and `pollers.py`

It may import `client/core/`, `client/errors.py`, `shardctrler/` and `wire/`.
"""
