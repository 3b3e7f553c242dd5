"""What a replica observes about itself and its group. Begin with `status.py`.

    status.py           describes a replica to operators
    health.py           reports which members the leader reaches, as `protocol/peer_health.py` notices it
    readiness.py        says whether the group can count on a replica
    stall.py            lets a follower notice that it makes no progress
    log_progress.py     measures the delay that followers add to a commit
    disk_monitor.py     polls the free space

It may import `raft/` and `wire/`.
"""
