"""The commands that start processes.

`up` starts a local cluster, `node` and `init` a cluster of nodes, and `serve` one process.

It may import `admin/`, `cli/shared/`, `client/`, `local/`, `node/`, `observe/`, `planning/`, `process/`,
`raft/`, `shardctrler/` and `wire/`.
"""
