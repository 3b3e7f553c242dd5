"""The files that a process keeps beside its replica's log, in the data directory.

A process checks the identity and the level before it opens the replica, and updates the files while it runs.
Begin with `identity.py`:

    identity.py                 the cluster, group and replica to which the directory belongs
    level_guard.py              records the feature level, so that older releases reject the directory
    controller_addresses.py     caches the controllers' addresses
    recovered_members.py        shows a node what the log says about recoveries
    pauses.py                   the lock with which another process makes a node stop the replica

A replica's directory has these files. `docs/formats.md` lists the versions of their formats.

    identity.json               cluster, group, replica, engine, incarnation, first members and level
    .lock                       the running process's lock
    wal-*.log, newest-segment   the Raft log, and its newest segment's name
    backlog-*                   log entries for lagging followers and archivers, which a restart deletes
    state, backed-up.json       a controller's map, users and quotas, the last backup and archive times, and
                                the archiver's periods and unfinished groups
    founding                    the nodes that founded the cluster, on the first controllers
    rocks/, rocks/DEAD          a group's database, and its number of deleted bytes at a clean stop
    accounts, audit.log         the copy of the users and revocations, and the audit log
    oldest-member               the level of the oldest version that a member was seen to run, if that is older
                                than the replica's own
    archived                    empty; the group has had an archiver
    controllers                 the controllers' addresses, if they differ from `--controllers`
    damaged, *.damaged          the record of corruption, and quarantined files until the repair ends
    recovered-members           a copy of the membership, once `recover` has run on the group
    abandoned, reinstated       empty; the node has stopped this replica after a recovery, and an operator has
                                overridden that (versions up to 0.9 ignore both)

A node's directory has its own `accounts` and `audit.log`, and these:

    node                        the ids of the node and the cluster, the assigned replicas, and the addresses of
                                all controllers and nodes
    controller-N/, group-G-N/   the replicas' directories, each with a `log`
    retired-NAME-INCARNATION/   the audit logs of a replica that has moved away
    sealed-notices              after a recovery in a cluster with a secret, the abandonment notices, sealed
                                with the secret of that time
"""
