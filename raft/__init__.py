"""Raft consensus for one group of replicas. This package is independent of keys, shards and the shard map.

Begin with `replica.py`, the API that groups and controllers use. A proposed command passes these in order:

    replica.py      stamps the command with the time, and waits for its reply
    protocol/       the algorithm as a pure core, which appends the command to its log in memory
    node.py         drives the core: feeds in ticks and messages, and persists and sends what comes out
    wal.py          stores the entry in the write-ahead log, on the files of `disk.py`
    transport.py    meanwhile sends it to the followers
    applier.py      passes the committed entry to the state machine (`machine.py`)

`interfaces.py` describes the disk and the network, which the simulator replaces. `errors.py` has the
exceptions, `service.py` the RPC handling that groups and controllers share, and `sessions.py` the deduplication
of retried writes.

    Other parts     `read_barriers.py` holds the reads that wait, `compaction.py` bounds the log,
                    `disk_monitor.py` polls the free space, and `status.py` describes it all to operators.
    Catching up     A follower that is far behind gets old entries from `backlog.py`, or else a snapshot
                    (`snapshot.py`). `retention.py` keeps entries for readers outside the group.
    Quiet groups    `log_aging.py` bounds a log that grows slowly. `timekeeper.py` logs that time has passed,
                    with which `idle_sessions.py` lets sessions expire.
    Membership      `reconfigure.py` changes the members, and `incarnations.py` detects one that has lost its
                    disk. `recover.py` revives a group that has lost its quorum.
    Leadership      `preference.py` returns it to the replica that the operator chose. `certificate_monitor.py`
                    keeps it from a replica to which clients cannot connect.
    Corruption      `checked_file.py` detects it in whole files, `corruption.py` records it, and `repair.py`
                    restores a corrupt state machine from the other replicas.
    Health          `protocol/peer_health.py` explains how a leader notices a dead or slow follower, and
                    `health.py` reports that for a whole group. `readiness.py` says whether the group can count
                    on a replica. With `stall.py`, a follower notices that it makes no progress.
    Bad links       `bypass.py` lets heartbeats overtake a large message, and `relay/` calls other groups
                    through a third replica.
"""

from shardkv._former_paths import forward_former_paths

forward_former_paths(__name__)
