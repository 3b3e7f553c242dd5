"""The replicated state of a cluster of nodes. The planner that changes it is `shardkv_ops/planning/`.

    state.py            the nodes, the replicas' assignments and the settings; `constants.py` has shared values
    interface.py        what a controller and its planner need of each other
    descriptions.py     what any controller tells an operator from that state
    archiver.py         which departed groups an archiver may still have to read
    member_report.py    a replica's reply to the planner's poll

It may import `raft/`, `shardctrler/` and `wire/`.
"""
