"""The local cluster of `shardkv up`, whose processes all run on this machine.

`up` plans the cluster, and starts each replica as a child process that runs `shardkv serve`. Begin with
`cluster.py`.

    cluster.py          plans, starts and stops the processes
    manifest.py         reads and writes the plan, also after its directory was moved
    processes.py        one process of the plan
    ports.py            chooses and checks ports
    search.py           finds the servers that run on this machine
    adoption.py         adds those that a user has started to the plan
    start_lock.py       keeps two commands from starting the same cluster
    supervision.py      plans new processes, monitors them, and cleans up with `ephemeral_files.py`
    lost_disks.py       finds the replicas that have lost their data, and explains the repair
    watchdog.py         kills a throwaway cluster once its owner has ended
    errors.py           the errors of all these files

It may import `observe/`, `process/`, `shardctrler/` and `wire/`.
"""
