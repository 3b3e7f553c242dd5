"""The tests of the administrative operations, and of `ShardAdmin`.

Begin with `test_shard_admin.py`. `test_membership.py` and `test_repeated_waits.py` need no processes.
"""
