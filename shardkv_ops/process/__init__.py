"""The process layer: runs one server process with real files, sockets and clocks.

`shardkv serve` passes its options to `serving/run.py`, which checks the data directory, opens the replica, and
serves. Begin with that file.

The folders make up a server. They build on each other in this order:

    directory/          the files beside a replica's log, such as its identity
    cluster_wide/       the work for which a controller calls the other processes
    serving/            assembles a controller or a group's replica, and runs it

These files are shared by servers and by the code that starts them:

    options.py          the configuration of a server
    child.py            runs `shardkv serve` as a child process
    inspection.py       reads the command lines and the open files of other processes
    exit_report.py      tells a node that its replica has a corrupt log
    file_names.py       the names of the files in a data directory
    secret_file.py      reads and writes the cluster's secrets
    certificates.py     the certificate authority

It may import `raft/`, `shardctrler/` and `wire/`.
"""
