"""`make chaos`, a Jepsen-style test that injects faults into real processes under load, and checks the history.

This folder is a program, whose parts `tests/chaos/test_chaos.py` tests. Begin with `run.py`, its entry point.

    site.py     the cluster, whose processes are reachable only through proxies
    proxy.py    the TCP proxies, which inject partitions
    faults.py   the faults: kills, pauses, partitions, corrupt files and moves of shards
    load.py     `Load`, the interface of a workload
    calls.py    the simulator's workloads, which must be linearizable and strictly serializable
    bank.py     transfers between accounts, whose total must not change
"""
