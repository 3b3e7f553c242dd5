"""How operations reach a group: routing, batching, flow control and the handling of replies.

Begin with `operation_router.py`, which has one batcher for each group and lane.
An operation passes these files in order:

    overflow.py             admits or rejects the operation if the clerk is at its limit
    operation_router.py     routes each attempt, with the help of the next two
    router.py               finds the operation's shard and group in the cached shard map
    lanes.py                picks its lane, for a read with the help of `result_sizes.py`
    batcher.py              queues the operation until the next frame, and gives a write its sequence number
    flow_control.py         decides when that frame may go and how large it is, and sheds load
    sections.py             groups the frame's operations by shard and session
    replica_selector.py     picks the replica that gets the frame
    replies.py              completes the operation, fails it, or returns it to the operation router for a retry

If the cached map is wrong, `reported_shards.py` remembers the shards that a group serves with other boundaries.
A lone blocking caller skips the batcher for its first attempt, and sends it from its own thread (`direct.py`).
`slow_calls.py` warns of calls that wait long, and `options.py` has the tuning values.

It may import `client/core/`, `client/errors.py`, `shardctrler/` and `wire/`.
"""
