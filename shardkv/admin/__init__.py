"""Administrative operations as plain functions. The command line parses arguments, calls these, and prints.

Begin with `session.py`. An operation on a running cluster usually takes its `Session`, which connects to the
controllers and to every replica. The operation sends its requests through that, and returns a result or raises
an error, which `errors.py` maps to a message and an exit status.

    Status          `status.py` collects what `shardkv status` shows, and `replicas.py` finds a group's leader.
    The shard map   `map_changes.py` sends a change, `map_wait.py` waits for its effect, and `map_history.py`
                    reads the past changes. `balancing.py` controls automatic balancing. `spread.py` splits
                    shards until every group can have one, and `bench_boundaries.py` removes the boundaries that
                    a benchmark has caused. `repetition.py` recognizes a change that is made already, and
                    `move_cost.py` measures the time and the data of its moves. `_superseded.py` notices that
                    a later change has undone one of them.
    For programs    `api.py` has `AsyncShardAdmin`, from which `_sync_api.py` is generated. `_drivers.py` runs
                    their `_calls.py`, which return the types of `results.py`.
    Groups          `membership.py` changes the members, `leader_transfer.py` moves the leadership, and
                    `levels.py` raises the feature level.
    New clusters    `founding.py` founds a cluster of nodes.
    Local clusters  `local_plan.py` plans the processes, `local_lifecycle.py` starts and stops them, and
                    `startup.py` joins their groups.
    Access          `tokens.py` creates tokens. `revocations.py` revokes certificates, whose CA `issuers.py`
                    checks. `unconfirmed.py` describes the processes that have not confirmed such a change.
    Data            `load_dump.py` imports and exports keys, and `retention.py` sets which changes are retained.
                    `undecided.py` finds the transactions that still hold key locks.
    Backups         `archiving.py` keeps the archiver running that `archive_job.py` sets up. `restore.py` fills
                    an empty cluster, with the settings of `restore_settings.py`, and `put_back.py` puts missing
                    keys into a running one. `backups.py` has what they share.

These files work on a replica's data directory instead:

    recovery.py         makes a stopped replica the only voter of a group that has lost its quorum
    stored_members.py   reads the group's membership
    ownership.py        keeps the files with their owner while root works on them
"""
