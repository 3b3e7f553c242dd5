"""Finding the data of a shard. The map says only where the data is heading. Begin with `whereabouts.py`.

Before the leader proposes a change of the map, it asks the groups:

    whereabouts.py          finds out which groups have the data of shards
    split_merge_gate.py     delays a split or merge until the shard's migration has finished
    redistribution.py       chooses the moves of a join, a leave or a `rebalance` by the loads and migrations
    redirects.py            prepares a request that moves a shard on before it has arrived

If a shard's owner gives no redirect, clerks look for the data themselves:

    shard_search.py         asks the groups that may serve a shard, with a backoff
    previous_owners.py      finds those groups in the history of the map
"""
