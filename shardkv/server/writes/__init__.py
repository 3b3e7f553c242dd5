"""The path of a write frame into the log: admission control, backpressure, group commit and key reservations.

Begin with `path.py`, which takes a frame from its caller to its log entry. It consults these files:

    backpressure.py         rejects whole frames while the leader is overloaded
    base_latency.py         tells a slow disk from overload
    compaction_throttle.py  slows bulk writers while compactions lag (`shardkv/server/throttle.py`)
    admission.py            takes the operations that must be rejected out of the frame
    low_space.py           the writes that are still accepted while the disks are nearly full
    large_writes.py         tracks the large frames in flight, which may take minutes to commit
    group_commit.py         merges the small frames of all callers into one log entry

The other files keep contending operations from starving. Their state is only in the leader's memory, and
`contention/service.py` serves their calls:

    reservations.py         reserves keys for the reads and writes that cross-group transactions keep blocking
    turns.py                lets transactions that have conflicted take turns, and defines the protocol
    turn_contender.py       one transaction that waits for its turn, or has it
    turn_line.py            the queue of those transactions
    turn_fairness.py        shares the turns among clients
    turn_guards.py          protects a transaction in its turn from writes that do not take turns
"""
