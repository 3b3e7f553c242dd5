"""Collects the state of a cluster from its processes.

An overview begins with the controllers' shard map, and adds the status of each replica that holds data.
Begin with `overview.py`:

    overview.py             the overview, and its collection
    leaving_groups.py       decides which groups outside the map still hold data
    group_statuses.py       requests the statuses of one group's replicas
    fan_out.py              limits how many requests run at once
    node_reports.py         what a node reports about its machine
    outage.py               builds an overview while the controllers serve no map
    controller_view.py      collects overviews within a controller's process
    double_owners.py        finds the keys that two groups serve
    group_load.py           computes rates and latencies from two overviews
    backup_times.py         records when the cluster was last backed up and archived
    consistency_check.py    compares the digests of a group's replicas

It may import `observe/symptoms/`, `planning/`, `shardctrler/`, `state/` and `wire/`.
"""
