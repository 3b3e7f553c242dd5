"""The commands, one module for each topic. A module is imported only when one of its commands runs.

Begin with `data.py`, whose `put` shows the three steps of a command: click parses the arguments, the client or
`shardkv.admin` does the work, and the command prints the result. The docstring of a command is its help, from
which docs/command-reference.md is generated. `shardkv/cli/command_table.py` lists the commands, and `admin.py`
those below `admin`.

    Keys            `data.py`, `transactions.py`, `watch.py`, `lock.py`, `queue.py` and `load_dump.py`
    Past changes    `history.py` and `undo.py`
    Processes       `up.py` for a local cluster, `node.py` and `init.py` for a cluster of nodes, and `serve.py`
                    for one process
    Monitoring      `status.py`, `top.py`, `health.py`, `heat.py`, `check.py` and `monitoring.py`
    Loads           `bench.py` measures the speed, and `_verify.py` checks the guarantees
    The shard map   `change_map.py` for join, leave, move, split and merge; `query.py`, `map_history.py`,
                    `balancing.py` and `move_rate.py`
    Replicas        `members.py`, `raise_level.py`, and `nodes.py` for `admin node`
    Security        `certs.py`, `revoke.py`, `users.py` and `quotas.py`
    Backups         `backup.py`, `archive.py`, `restore.py` and `abort_restore.py`
    Disasters       `recover.py` for a lost quorum, and `rebuild_map.py` for a lost shard map
"""
