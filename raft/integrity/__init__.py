"""Detection and repair of corrupt data. Begin with `repair.py`.

`wire/util/checked_file.py` detects corruption in a file that is written as a whole. The rest is here:

    extent.py           detects it at either end of the log
    corruption.py       records it in the data directory
    repair.py           restores a corrupt state machine from the other replicas
    salvage.py          keeps what is left of a corrupt log, for `shardkv recover`

It may import `raft/` and `wire/`.
"""
