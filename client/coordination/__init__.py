"""Locks, semaphores and registrations, which are keys with leases. Begin with `locks.py`.

A caller that wants one passes these files in order:

    locks.py            the objects that `lock`, `semaphore` and `register` return
    holders.py          the acquisitions of one such object, and the rules for releasing them
    leases.py           acquires the key, renews it and releases it, on the event loop of the clerk's core
    lock_queue.py       waits in the leader's queue while another caller holds the key
    renewals.py         the one timer that renews all leases, and the claims on jobs

`reentry.py` serves only the detection of nested transactions (`txn/blocks.py`).

It may import `client/`, `shardctrler/` and `wire/`.
"""
