"""Shard migration: moves a shard from a source group to a target group while the source keeps serving it.

The algorithm is a pre-copy live migration, like MongoDB's chunk migration:

1. Both groups commit the new configuration (`tasks.py`). The source keeps serving the shard, in state LENDING.
2. The target's leader pulls the shard chunk by chunk, and commits each chunk to its own Raft log. The session
   entries come first, then the data in key order, and then the journal: all items that changed during the copy,
   with their current values. If clients write faster than that, the source slows them.
3. When little is left, the source *freezes* the shard, which means that it stops serving it. The target starts
   serving when it installs the final chunk.
4. The source polls the target, and deletes its copy once the target serves the shard (`tasks.py` again).

A chunk is a *page* of pairs, which each replica of the target writes one by one. The data of a large shard
comes in *tables* instead: the source joins several pages into an SST file, which the replicas ingest as a whole
(`state/incoming_tables.py`).

Migration is pull-based: no group commands another. Each leader runs background tasks that query a peer and
propose the reply to their own Raft log, where the state machine decides whether the reply still applies
(`state/ownership.py` has the transition table). A task may be interrupted anywhere, run twice, or run on both a
deposed and a current leader. That only costs time.

The source's replies change no state either. They are computed from applied state, so any replica may send them,
and any message may be lost or duplicated. Only freezing the shard takes an entry in the source's log. Followers
leave the journal to their leader, because that must see how the copy advances in order to slow the writers.

A target may run out of space halfway, because size estimates omit the journal and up to 64 MiB of recent data,
and a leader sees only whether its followers' disks are low. The source then serves until there is space, or
until the map returns the shard to it.

Begin with `tasks.py`, which has the first and the last step, and starts the copy of `target.py`.

- `service.py` serves the calls of the other group.
- `source.py` builds the chunks, and decides when to freeze.
- `baseline.py` tells the original data from later writes, so that the copy does not chase those.
- `catch_up.py` slows the writers that outrun the copy, by the costs that `copy_cost.py` estimates.
- `target.py` pulls and installs the chunks, and keeps the state of each copy in a `shard_copy.py::ShardCopy`.
- `tables.py` decides when the chunks are tables, and checks them.
- `pipeline.py` overlaps the pull of one chunk with the commits of earlier ones.
- `pacing.py` decides how fast, according to the clients' load.
- `copy_progress.py` estimates how much is left to copy.
- `departure.py` registers the group's addresses after it has left the map.
- `progress.py` tracks stalled migrations, and logs the start and end of each migration.
- `ttls.py` adjusts the TTLs of migrating keys.
- `sessions.py` adjusts the dates of migrating session entries.
- `options.py` has the tuning values.

It may import `raft/`, `server/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
