"""The process layer: runs one server process with real files, sockets and clocks, and manages the processes of
a local cluster.

`shardkv up` plans a local cluster, and starts each replica as a child process that runs `shardkv serve`. That
command passes its options to `serving/run.py`, which checks the data directory, opens the replica, and serves.
Begin with `serving/run.py`.

The folders make up a server. Within this package, each imports only the files at its top, and earlier folders:

    directory/          the files beside a replica's log, such as its identity
    cluster_wide/       the work for which a controller calls the other processes
    serving/            assembles a controller or a group's replica, and runs it

These files manage a local cluster:

    local_cluster.py    records, starts and stops its processes
    supervision.py      plans new processes, monitors them, and cleans up with `_ephemeral_files.py`
    lost_disks.py       finds the replicas that have lost their data, and explains the repair
    watchdog.py         kills a throwaway cluster once its owner has ended

These files are shared by servers and by the code that starts them:

    options.py          the configuration of a server
    child.py            runs `shardkv serve` as a child process
    exit_report.py      tells a node that its replica has a corrupt log
    file_names.py       the names of the files in a data directory
    secret_file.py      reads and writes the cluster's secrets
    certificates.py     the certificate authority
"""
