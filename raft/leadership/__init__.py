"""Which replica should lead. The elections themselves are in `protocol/elections.py`.

    preference.py               returns leadership to the replica that the operator chose
    certificate_monitor.py      keeps it from a replica to which clients cannot connect

It may import `raft/` and `wire/`.
"""
