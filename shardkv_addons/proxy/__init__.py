"""What the Redis proxy (`shardkv_addons/resp/`) and the HTTP proxy (`shardkv_addons/http/`) share.

A proxy has no permissions of its own. It acts for each client with that client's login, so the groups enforce
all permissions and quotas. It keeps nothing on disk, and any number of proxies may serve one cluster.

Begin with `run.py`.

    cli.py          has the options that the two commands share
    run.py          runs a proxy as a process
    server.py       the base class of both proxies, with the listener
    logins.py       verifies logins, and keeps a clerk (`clerk.py`) for each
    shared_calls.py lets concurrent callers share one such check
    readiness.py    asks the cluster whether it accepts the proxy itself
    audit.py        records logins and denials with the callers' addresses
    monitoring.py   the common metrics, and the port that serves them

`shardctrler/cluster_probe.py` asks the cluster, and `wire/security/proxy_tls.py` has the TLS contexts.
"""
