"""Raft consensus for one group of replicas. This package is independent of keys, shards and the shard map.

Begin with `replica.py`, the API that groups and controllers use. A proposed command passes these in order:

    replica.py      stamps the command with the time, and waits for its reply
    protocol/       the algorithm as a pure core, which appends the command to its log in memory
    node.py         drives the core: feeds in ticks and messages, and persists and sends what comes out
    wal.py          syncs the entry to the write-ahead log, with `disk.py`
    transport.py    meanwhile sends it to the followers; `bypass.py` lets heartbeats overtake a large message,
                    and `piggyback.py` adds the version of the users to each batch
    applier.py      once a majority has synced it, passes it to the state machine (`machine.py`) for the reply
    compaction.py   later drops the entry from the log

A read waits in `read_barriers.py` instead. `interfaces.py` describes the disk and the network, which the
simulator replaces. `errors.py` has the exceptions, and `service.py` the RPC handling that groups and
controllers share.

The other folders keep a group running over time:

    catch_up/       brings a replica that is far behind up to date
    membership/     changes the members, also after the loss of a disk or of the quorum
    integrity/      detects and repairs corrupt data
    monitoring/     reports health, readiness and free space
    leadership/     moves leadership to a suitable replica
    quiet_groups/   expires sessions and bounds the log while few writes arrive
    relay/          calls other groups through a third replica, if a link is broken

It may import `raft/` and `wire/`.
"""
