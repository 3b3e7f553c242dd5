"""Mutation testing: classic bugs as patches of the production code.

The bugs are in one module for each subject, such as `raft.py`, `shards.py` and `transactions.py`. Begin with
`test_mutants.py`, which plants most of them, and checks that a simulation or a test finds each one. The bugs in
`aging.py`, `backups.py`, `liveness.py`, `queues.py` and `versions.py` have test files of their own.
`test_leases.py` plants those of `locks.py` that concern renewals and registrations.
`planting.py` checks that the seed which finds a bug passes without it.
"""
