"""The path of a write frame into the log: admission control, backpressure and group commit.

Begin with `path.py`, which takes a frame from its caller to its log entry. It consults these files:

    backpressure.py         rejects whole frames while the leader is overloaded
    base_latency.py         tells a slow disk from overload
    compaction_throttle.py  slows bulk writers while compactions lag (`shardkv/server/throttle.py`)
    admission.py            takes the operations that must be rejected out of the frame
    low_space.py            the writes that are still accepted while the disks are nearly full
    large_writes.py         tracks the large frames in flight, which may take minutes to commit
    group_commit.py         merges the small frames of all callers into one log entry

It may import `raft/`, `server/`, `shardctrler/`, `state/`, `storage/` and `wire/`.
"""
