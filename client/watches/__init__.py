"""Watches: streams of the changes in key ranges. Begin with `api.py`, or with `manager.py` for the protocol.

A change passes these files on its way from a group to the program:

    manager.py          keeps a long poll open at each group, and follows the shards as they migrate
    leader_visit.py     decides when that poll goes to the leader
    wide_listing.py     lets one poll read the current pairs of many small shards
    feeds.py            passes the events from the core's event loop to a consumer on any thread or loop
    api.py              the iterators that `watch` returns

A watch outlasts any outage, so `outages.py` logs when one begins and ends.

It may import `client/`, `shardctrler/` and `wire/`.
"""
