"""Benchmarks etcd, other stores and shardkv in turn on one machine, with the same keys, values and callers.

Begin with `__main__.py`, which is `make bench-vs-etcd`. In each round, a store passes these files in order:

    stores.py           says how its three nodes are started, and what it guarantees
    cluster.py          runs the nodes on loopback, and the Go client that generates the load (`load.go`)
    table.py            prints the medians, with their range over the rounds

The other comparisons are with etcd alone, and are commands of their own:

    python_clients.py   many Python processes with one caller each, which `processes.py` runs
    native_clients.py   gRPC, HTTP and the Redis proxy under native clients (`h2load.py`, `redis_load.py`)
    light_load.py       the servers' CPU without calls and at 200 calls a second, and one caller's latency
    locks.py            workers that loop on one lock
    hot_keys.py         transactions on four hot accounts

`etcd_client.py` is the minimal Python client of etcd that they use.
"""
