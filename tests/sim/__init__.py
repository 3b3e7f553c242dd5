"""The deterministic simulator, which runs the production code in one thread, on virtual time, from one seed.

A seed chooses the calls of the workloads and the faults. The checks watch the replicas at every step, and the
workloads check what their callers have seen. Begin with `world.py`, and then read `soaks/soak.py`.

A new soak must pass its seed to `loop.py::run`, which then also simulates the random numbers and the date that
commands and backups use. `suite/test_repeatability.py` fails until it has a seed of that soak to repeat.

Each part imports only from those above it in this list, which `suite/test_layout.py` enforces:

    loop.py        the event loop, with virtual time
    environment/   the simulated disk, network, name server and certificates
    checks/        the invariants of the replicas
    processes.py   the process of a replica, and the settings of a world
    cluster/       the parts of a world: storage engine, hosts, entrance, queries and trace
    world.py       a whole cluster, and `in_world`, which runs a test in one
    raft/          one Raft group without shards, and bare Raft cores
    models/        models of the balancer, of migration and of two-phase commit, without Raft
    workloads/     the clients, each with the checks of its guarantees
    faults/        what goes wrong in a world, and what its admins do
    shared/        the model of a key, and the callers of `soaks/shared_soak.py`, which it judges
    nodes/         a cluster of nodes, with its own rules and histories
    backups/       the archiver, the writers and the last phase of `soaks/backup_soak.py`
    scenarios/     scenarios that tests run with many parameters
    large/         clusters with terabytes of data, whose groups are a model
    seeds.py       the command line that the simulations share
    the commands   see below
    soaks/         the long runs with random calls and faults, and their tools
    suite/         the tests of the simulator, and a few seeds of the commands

Every other file is a command, such as `python -m tests.sim.soaks.soak`:

    raft_walk.py           random walks over bare Raft cores
    tx_walk.py             random walks through two-phase commit
    balance_walk.py        the balancer's model, with a moving hot range
    coord_model.py         random walks over expiry, locks and watches
    test_coordination.py   bugs planted in those walks; as a command, it searches for their seeds

    contention.py          transactions on hot keys
    dead_groups.py         transactions while a group is down
    grpc_callers.py        gRPC callers that retry
    lateness.py            how late keys expire
    lock_order.py          the order of the waiters for a lock
    lost_groups.py         groups and controllers that lose all their disks
    slow_sweep.py          what clients see when parts are slow
    snapshotting.py        read snapshots
    fenced_reads.py        read fences, in the same scenario
    table_moves.py         crashes while a shard moves as tables
"""
