"""The tests of what an operator sees: the overview of a cluster, metrics, alerts and logs.

Many build the statuses of replicas, and check what an overview concludes from them. Others use a simulated
cluster or real processes. Begin with `test_overview.py`, which needs no cluster.

    statuses.py          builds overviews from status documents, such as those of a small healthy cluster
    two_groups.py        builds overviews whose statuses differ from the map
    large_cluster.py     provides a dialer that replies as a large cluster of nodes would
    repeated_faults.py   describes faults that many groups report at once
    scraping.py          scrapes the Prometheus metrics of a process
    audit_files.py       reads the records of an audit log
"""
