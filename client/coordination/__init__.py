"""The protocols behind `client/locks.py`, `client/watches/api.py` and `client/mirrors/api.py`: leases and feeds.

They run on the event loop of the clerk's core. Begin with `leases.py` for locks, or `watches.py` for watches.

A caller that wants a lock, a slot of a semaphore or a registration passes these files:

    reentry.py          detects a caller that requests a lock which it already holds
    leases.py           acquires the key, renews it and releases it
    lock_queue.py       waits in the leader's queue while another caller holds the key
    renewals.py         the one timer that renews all leases, and the claims on jobs

A change passes these files on its way from a group to the program:

    watches.py          keeps a long poll open at each group, and follows the shards as they migrate
    wide_listing.py     lets one poll read the current pairs of many small shards
    feeds.py            passes the events to a consumer on any thread or loop
    mirror_feed.py      applies them to the dict of a mirror instead
    own_writes.py       tracks which of a mirror's own writes are ahead of its watch

Watches and lock waiters outlast any outage. So `watch_outages.py` logs the outages of watches, and
`certificate_rejections.py` tells a rejected certificate from an outage.
"""
