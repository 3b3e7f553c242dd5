"""How the shard map reaches many callers cheaply. Begin with `map_replies.py`.

    map_replies.py      caches a controller's replies to queries
    reply_pacer.py      spreads those replies over time
    visibility.py       hides the keys of other tenants
    shared_map.py       lets the clerks of one event loop share a cached map

It may import `raft/`, `shardctrler/` and `wire/`.
"""
