"""Operations on the replicas of a group, and the founding of a cluster of nodes.

`replicas.py` finds a group's leader, to which `membership.py` and `leader_transfer.py` send their requests.
`recovery.py`, `stored_members.py` and `file_owner.py` work on a replica's directory instead.

It may import `admin/*.py`, `admin/data/`, `node/`, `observe/`, `planning/`, `process/`, `raft/`, `server/`,
`shardctrler/`, `state/`, `storage/` and `wire/`.
"""
