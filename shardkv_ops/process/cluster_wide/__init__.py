"""The work for which a controller's process calls the other processes of the cluster.

A risky admin request is checked with the affected processes before it is proposed. After a change of the users,
the reply waits until the processes enforce it. Begin with `preflight.py`:

    preflight.py            the checks before a request is proposed
    revocation_checks.py    the check of a revocation
    users_wait.py           the wait after a change of the users
    process_list.py         lists the processes, and asks them all for their status
    secret_renewal.py       rotates the cluster's secret at all processes
    lingering_access.py     retries that rotation, and ends the access of decommissioned nodes
    problem_metrics.py      exports the problems that `shardkv status` lists

It may import `observe/`, `planning/`, `raft/`, `shardctrler/` and `wire/`.
"""
