"""The tests of a node, the supervisor of one machine.

Most start real nodes, either on loopback or in network namespaces, which need root. Simulated clusters of nodes
are in `tests/sim/nodes/`. Begin with `test_loopback.py`, which runs three nodes on this machine.

    command_line.py     runs commands in the test process, against real nodes
    processes.py        knows a node's ports, and kills a node with its children
    loopback_nodes.py   starts nodes that each have their own loopback address
    machines.py         provides machines in network namespaces, on which a test types commands
    manual.py           finds the shell blocks of a procedure in the manual
    drill.py            installs a cluster for failure drills, which Prometheus watches
    workload.py         runs a clerk that fails on any lost or repeated write
"""
