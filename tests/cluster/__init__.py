"""The tests of whole clusters: replication, migration, membership and disasters.

About half of the files start real processes (`bench/live.py::LiveCluster`), and many use a simulated cluster
(`tests/sim/world.py::in_world`). Begin with `test_sharded_kv.py`, which simulates the scenarios of MIT 6.824
lab 4B, and then read `test_processes.py`.

    sharded_data.py         fills a simulated cluster with keys, and inspects its shards
    real_processes.py       starts replicas as real processes, and waits for them
    corrupted_replicas.py   corrupts the files of real replicas, and waits for their repair
    hosts.py                provides several hosts as network namespaces, which need root
"""
