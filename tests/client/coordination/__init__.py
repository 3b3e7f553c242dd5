"""The tests of locks, semaphores and registrations.

Begin with `test_locks.py`. `test_lock_queues.py` has the waiters, `test_free_locks.py` the callers that skip
the queue, and `test_lease_timing.py` the renewals.
"""
