"""The tests of a group's state machine: shard ownership, sessions, transactions, expiry and the change log.

Most drive a state machine or one of its parts directly, without Raft or a network. A few use a simulated
cluster. Begin with `test_machine.py`, which checks that replicas agree however they batch log entries.

    one_machine.py         a state machine, and the log entries to apply to it
    driven_machine.py      a state machine whose engine records its work
    expiring_group.py      a state machine whose time the test controls
    moving_group.py        a state machine whose shards split, merge and migrate during transactions
    source_group.py        the state machine of a migration's source
    versioned_groups.py    several groups, whose migrations the test drives step by step
    logged_writes.py       entries and a state machine for tests of the change log
    bare_transactions.py   a group's transactions without a state machine
"""
