"""Assembles and runs one server process, which hosts a controller or a replica of a group.

`run.py` opens the real files and sockets, `wiring.py` builds the server on them, and the frontend passes
requests from the network to it. Begin with `run.py`:

    run.py                  the lifecycle: open, serve, and restart if that helps
    version_check.py        refuses to start beside a member whose release is too old
    resources.py            what `run.py` has opened
    wiring.py               builds a server from interfaces, which the simulator also implements
    controller_process.py   assembles the process of a controller
    group_process.py        assembles the process of a group's replica
    server_process.py       what those two share: serving, and shutting down
    frontend.py             the main port, with its handshake and its gRPC servers
    listeners.py            opens the ports, and sets up their authentication
    user_sources.py         where the authorizer gets its users
    address_space.py        adapts to a limit on virtual memory
    cpu_usage.py            measures the machine's CPU usage for the balancer

It may import `access/`, `gateway/`, `observe/`, `planning/`, `process/*.py`, `process/cluster_wide/`,
`process/directory/`, `raft/`, `server/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
