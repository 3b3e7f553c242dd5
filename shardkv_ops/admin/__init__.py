"""Administrative operations as plain functions, which the commands and `ShardAdmin` call. They print nothing.

Begin with `session.py`. An operation on a running cluster takes its `Session`, which connects to the
controllers and to every replica. It returns a result, or raises an error that `errors.py` explains.
`status.py` collects what `status` shows.

    shard_map/  changes of the map, and the waits for their effect
    members/    the replicas of a group: membership, leadership, feature levels, founding and recovery
    access/     tokens and revocations
    data/       room for bulk writes, retained changes and undecided transactions
    local/      the steps of `up` and `down`
    api/        `ShardAdmin` and `AsyncShardAdmin`

It may import `client/`, `local/`, `observe/`, `process/`, `shardctrler/` and `wire/`.
"""
