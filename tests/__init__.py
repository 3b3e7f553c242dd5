"""The test suite: unit tests, deterministic simulations, and tests with real processes.

Begin with `conftest.py`, whose fixtures and settings apply to every test. It fails a test that starts a process
without a mark such as `processes`. `docs/internals/testing.md` explains the marks, and which test suits which
change.

The tests mirror the three parts of the source, and `make test-part PART=store`, `ops` or `addons` runs those of
one part. These folders, and the folders in them, test the package of the same name:

    wire/, raft/                the store's protocols between processes, and consensus
    storage/, state/, server/   a group's storage engine, state machine and services
    access/, gateway/           logins and permissions, and the gRPC front end
    shardctrler/, client/       the controllers, and the clerks
    ops/                        operations: processes, nodes, the status, administration and the command line
    addons/                     the add-ons, such as backups, the proxies and Celery's broker
    bench/                      the benchmarks of this repository

The others span several packages or parts:

    sim/          the deterministic simulator, which most other folders use
    check/        the checkers of histories, and the rules of the source's layout
    cluster/      whole clusters
    package/      the built wheel, and the pytest fixtures that it offers
    compat/       earlier releases and their data
    aging/        what grows with the age of a cluster, and not with its data
    limits/       both sides of each limit that the manual states
    majority/     every command and call while a part of the cluster is unavailable
    neighbours/   healthy calls beside those that wait or are slowed, on the same clerk, proxy or channel
    ownership/    an exhaustive search over the moves and recoveries of a small cluster
    chaos/        faults in a real cluster under load
    mutants/      planted bugs, which the tests must find
    scenarios/    the scripts of the tour, with their recorded output
    containers/   the image, Docker Compose and Kubernetes
    platforms/    the code without the system calls that macOS and Windows lack
    manual/       the documents, the examples and the deployment files

These support all of them:

    helpers/      small helpers, such as `until` and `eventually`, which wait for a condition
    doubles/      test doubles that reject the calls which the real class would reject
    harness/      the tiers, the order of the tests, their timeouts, and the fork server for their processes
"""
