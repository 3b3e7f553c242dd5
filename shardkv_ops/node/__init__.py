"""The node: it supervises one machine, and runs the replicas that the controllers assign to it.

Begin with `agent.py`. It sends heartbeats to the planner (`shardkv_ops/planning/`), whose replies have orders.
It stores those, and has `machine.py` start, stop or delete the replicas, each of which is a child process.

    supervisor.py       the process of `shardkv node`: connects the two, and serves the node's own port
    grpc_port.py        passes the gRPC connections of that port to the replicas
    readiness.py        says whether every replica that belongs on the node works
    retired_logs.py     keeps the audit logs of deleted replicas
    founding.py         founds a cluster by starting its first controllers

Before a node starts:

    options.py          its ports, slots and caches
    checks.py           the checks that may reject a start; `addresses.py` judges the addresses
    data_directory.py   pins the node to the directory that it has locked
    systemd.py          `--install`, with the checks of `tls_installation.py` and `service_user.py`

After `shardkv recover`, a machine that returns must stop its old replicas:

    abandonment.py      the protocol, and its safety argument
    witness.py          the side of the nodes that know of the recovery
    notice_port.py      the transport, which needs no login

It may import `access/`, `observe/`, `planning/`, `process/`, `raft/`, `shardctrler/` and `wire/`.
"""
