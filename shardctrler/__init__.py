"""The shard controller: a Raft-replicated map from key ranges to groups, with its whole history.

It has the role of the shard controller of MIT 6.824, or of TiKV's placement driver. `machine.py` is its state
machine, `server.py` its service and `client.py` its client. `balance/` moves, splits and merges shards
automatically, and `nodes/` decides which machine runs which replica. `access/` stores users and quotas, and
`recovery/` handles the loss of all disks of the controllers or of a group.
"""
