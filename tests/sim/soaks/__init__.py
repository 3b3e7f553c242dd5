"""The soaks: each runs a cluster with random calls and faults, as in `python -m tests.sim.soaks.soak`.

Begin with `soak.py`.

    soak.py                a whole cluster, with most workloads and every kind of fault
    shared_soak.py         every operation through every door, on the same keys
    node_soak.py           a cluster of nodes
    backup_soak.py         backups, the archiver and restores
    balance_soak.py        concurrent splits, merges and moves
    strike_soak.py         changes of the map and restarts while short-lived states are held open
    lane_soak.py           bursts and loads in all lanes of a clerk
    queue_soak.py          a work queue
    lease_soak.py          locks and registrations, with slow acquisitions and a long outage
    disaster_soak.py       recoveries and losses in the middle of changes of the map
    version_soak.py        versions and resumed watches, through upgrades and disasters
    undo_soak.py           `history` from any time, and `undo` through outages while keys expire
    mirror_soak.py         mirrors, which must show whole transactions
    users_soak.py          users that lose permissions during partitions, restarts and recoveries
    verify_soak.py         `shardkv verify` under the faults of `soak.py`, which must raise no alarm
    raft_soak.py           one Raft group, with its log on a disk
    run_soaks.py           many seeds of each soak, for `make sim-soak`
    reach.py               the branches that those seeds do not take, for `make sim-reach`
    trace_hashes.py        the hashes by which two runs of these soaks are compared
"""
