"""Finding the data of a shard. The map says only where the data is heading. Begin with `whereabouts.py`.

An ordinary admin request, such as a move, passes the last two of these files, even if they do not alter it:

    whereabouts.py          asks the groups which of them have the data of shards
    redirects.py            cancels an unfinished move, if a request gives the shard a new target
    redistribution.py       chooses the moves of a join, a leave or a `rebalance` by the loads and migrations
    split_merge_gate.py     proposes the request; a split or merge first waits until the shard's move has ended

If a shard's owner does not say where the data is, clerks look for it themselves:

    shard_search.py         asks the groups that may serve a shard, with a backoff
    previous_owners.py      finds those groups in the history of the map

It may import `raft/`, `shardctrler/` and `wire/`.
"""
