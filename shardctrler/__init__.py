"""The shard controller: a Raft-replicated map from key ranges to groups, with its whole history.

It has the role of the shard controller of MIT 6.824, or of TiKV's placement driver. Begin with `shard_map.py`,
which defines a version of the map and a change to it. An admin request, such as a join, passes these in order:

    client.py       finds the controllers' leader, and retries; `addresses.py` keeps their addresses
    server.py       proposes the request to the Raft log
    machine.py      the replicated state machine, which applies the request at every controller
    planner.py      validates the request, and computes the change; `even_shares.py` chooses the shards
    history.py      stores the change, in the encoding of `codec.py`

Clerks and groups then fetch the change from `server.py`, and the groups migrate the shards among themselves.
`map_replies.py` caches the replies to queries, `reply_pacer.py` spreads replies over time, and `visibility.py`
hides the keys of other tenants.

The state machine does not know where the data is at the moment. So the leader asks the groups first:

    split_merge_gate.py     delays a split or merge until the shard's migration has finished
    redistribution.py       chooses the moves of a join, a leave or a `rebalance` by the loads and migrations
    redirects.py            prepares a request that moves a shard on before it has arrived

Nor do clerks know it. If a shard's owner gives no redirect, they look for the data themselves:

    shard_search.py         asks the groups that may serve a shard, with a backoff
    previous_owners.py      finds those groups in the history of the map

The subfolders add their own state to the same state machine:

    balance/        splits, merges and moves shards automatically
    nodes/          decides which machine runs which replica, and replaces lost replicas
    access/         stores users and quotas
    recovery/       handles the loss of all disks of the controllers or of a group

`feature_levels.py` raises the feature level after a rolling upgrade, also for groups. `host.py` is what a
controller needs from its process.
"""
