"""The clerk's interface for a front end that encodes operations by itself, as the Redis proxy does.

Such a front end merges its clients' commands into commits, so it needs more control than the public API gives.
Like `client/internal.py`, this package may use a clerk's private names, and may change in any release.

    clerk.py           takes encoded operations, and withdraws a commit that would hold up other keys
    transaction.py     its transaction, whose caller buffers the writes
    merging.py         which commands may share a commit in a group of 0.18
    expectations.py    what a commit expects of keys that were read earlier
    reads.py           concurrent reads under a budget, which tell whether they saw one instant

It may import `client/`, `shardctrler/` and `wire/`.
"""
