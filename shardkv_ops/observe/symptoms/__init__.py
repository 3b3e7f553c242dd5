"""The problems that the statuses of one process or one group show, without an overview of the cluster.

These functions take status replies, and return messages for operators. Begin with `replica_problems.py`:

    replica_problems.py     `Problem`, and the problems of a replica or a Raft group
    corrupt_voters.py       a group whose corrupt replicas prevent an election
    phrases.py              texts that carry their facts as data, so that programs need not read them
    slow_parts.py           disks and links that work, but slowly
    login_problems.py       processes that run, but reject a login
    tls_problems.py         the problems of a process's TLS files
    backup_problems.py      a stopped archiver, and an overdue backup
    pods.py                 words the `kubectl` commands for a node that runs in a pod

It may import `wire/`.
"""
