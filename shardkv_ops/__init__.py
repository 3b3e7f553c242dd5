"""Operations: the programs that start, observe and administer a cluster of the store in `shardkv/`.

This part may import the store, and the store imports nothing of it. It loads an add-on only by its name, from a
table of commands or for the option `--web`. Its modules are not public, and its loggers are below `shardkv`.

Begin with `process/serving/run.py`, which assembles one replica. The folders build on each other in this order:

    planning/   decides at the controllers which machine runs which replica, and replaces lost replicas
    observe/    collects and diagnoses the status, and exports metrics and logs
    process/    runs one replica: its options, its data directory and its listeners
    node/       supervises all replicas of a machine
    local/      the cluster of `shardkv up`, which runs on one machine
    admin/      the administrative operations, and `ShardAdmin`
    cli/        the command line
    testing/    the throwaway cluster and the pytest fixtures of `shardkv.testing`
"""
