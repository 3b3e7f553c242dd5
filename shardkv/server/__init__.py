"""The services of one replica of a group: reads and writes, shard migration, transaction recovery, watches and
read snapshots. Nothing here depends on the process that hosts the replica, except through `host.py`.

Begin with `group.py`. It creates the services, whose interface is in `service.py`, and passes each call to one
of them. A service changes the state only by proposing a command to the Raft log, which `shardkv/state/` then
applies. It serves reads from the applied state.

The calls of clients:

    writes/, reads/           the paths of a write frame and of a read frame
    throttle.py               slows the writers that cause more background work than gets done
    watching.py               watches, with `confirmations.py`; `history.py` serves pages of the change log
    watch_transactions.py     tells mirrors which transactions their changes belong to
    snapshots/                read snapshots
    contention/               the queues for locks and for contended keys

The work in the background:

    migration/                moves shards between groups; `peers.py` calls the other groups
    recovery/                 finds out which shards the group still owns after `shardkv recover`
    cluster_time/             keeps the wall time with which entries are dated
    expiry/                   proposes the ticks that delete expired keys
    transaction_recovery.py   resolves the transactions of dead clerks, with `participant_client.py`
    participant_collector.py  deletes the committed participants that no clerk has acknowledged
    apply_prefetch.py         caches what committed entries will read; `range_prefetch.py` does so for ranges
    space.py                  frees disk space when it is low
    feature_levels.py         raises the group's feature level
    marked_values.py          finds the values that the rise to level 6 must protect

The calls of operators and controllers:

    reports/                  the status, the sizes and the load of the shards
    replication.py            membership changes, leadership transfer and readiness
    backups.py                reads the whole state (`state_views.py`) and the log (`log_readers.py`)
    archive_retention.py      keeps the entries that an archiver has not copied yet
    restore.py                proposes the steps of a restore
    holdings.py               lists the shards, so that the controllers can rebuild the map

It may import `raft/`, `server/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
