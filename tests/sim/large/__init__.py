"""A simulation of clusters with terabytes of data, which `python -m bench.large` runs.

The production code runs the three controllers (Raft, state machine, server, balancer, node planner and
executor), the founding, the nodes' agents and every client of the controllers. The groups are a fluid model
that talks to the controllers through their RPCs. Begin with `cluster.py`:

    data.py       the keys, their load, and the migrations of shards
    groups.py     the members of a group, and the copies of its replicas
    reports.py    the load reports
    machines.py   the machines, and the processes on them
    cluster.py    all of these together, and the model's clock
    network.py    the calls between them
    steps.py      the CPU time of each step on the controllers' event loops
    phases.py     the scenario
    sizes.py      its sizes, and the shortcuts that each takes

There are no logins, TLS, sockets, web page or metrics. Links have no limit on their bandwidth.
"""
