"""The names of files in a replica's data directory, importable without the optional `server` dependencies.

A replica's directory has these files. `docs/internals/formats.md` lists the versions of their formats.

    identity.json               cluster, group, replica, engine, incarnation, first members and level
    .lock                       the running process's lock
    wal-*.log, newest-segment   the Raft log, and the record of its extent and of the other members' logs
    backlog-*                   log entries for lagging followers and archivers, which a restart deletes
    state, backed-up.json       a controller's map, users and quotas, the last backup and archive times, and
                                the archiver's periods and unfinished groups
    founding                    the nodes that founded the cluster, on the first controllers
    rocks/, rocks/DEAD          a group's database, and its number of deleted bytes at a clean stop
    rocks/TRIAL                 the free space with which a compaction was tried that may not fit
    accounts, audit.log         the copy of the users and revocations, and the audit log
    oldest-member               unused; releases up to 0.17 may have left it
    archived                    empty; the group has had an archiver
    controllers                 the controllers' addresses, if they differ from `--controllers`
    damaged, *.damaged          the record of corruption, and quarantined files until the repair ends
    recovered-members           a copy of the membership, once `recover` has run on the group
    abandoned, reinstated       empty; the node has stopped this replica after a recovery, and an operator has
                                overridden that

A node's directory has its own `accounts` and `audit.log`, and these:

    node                        the ids of the node and the cluster, the assigned replicas, and the addresses of
                                all controllers and nodes
    controller-N/, group-G-N/   the replicas' directories, each with a `log`
    retired-NAME-INCARNATION/   the audit logs of a replica that has moved away
    sealed-notices              after a recovery in a cluster with a secret, the abandonment notices, sealed
                                with the secret of that time
"""

ABANDONED = "abandoned"  # A node does not start a replica whose directory has this file.
FOUNDING = "founding"  # A node gives the first controllers of a cluster this file.
IDENTITY = "identity.json"
LOG_FILE = "log"  # `shardkv up` redirects a process's output to this file.
NODE_FILE = "node"  # A node has this file beside the directories of its replicas.
RECOVERED_MEMBERS = "recovered-members"
