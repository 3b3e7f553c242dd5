"""The planner: it decides which machine runs which replica, like TiKV's placement driver.

It runs in each controller as a service (`shardctrler/nodes/interface.py`).

Begin with `planner.py`, which defines the terms. `executor.py` is the control loop at the controllers' leader.
The data of a round passes these files in order:

    service.py          receives the nodes' heartbeats, while `reports.py` polls the groups
    monitor.py          the failure detector, which turns both into durations
    survey.py           joins those observations, the replicated state and the shard map
    planner.py          chooses the next steps, after `bookkeeping.py` has recorded what the groups have done

Each node then gets its orders in the reply to its next heartbeat, and `shardkv_ops/node/agent.py` carries them
out. The planner consults these files:

    verdicts.py         when to give up a replica or a new group; `corrupt_logs.py` recognizes one cause
    placement.py        which node gets a replica, within the rule for hosts and zones in `domains.py`

The failure detector gets further observations from these:

    followers.py        which replicas lag without making progress
    callbacks.py        which nodes the leader cannot call
    retention.py        whether a group that has left is still needed; `departures.py` has its timers
    timers.py           the timers of the previous leader

`client.py` has the calls of `shardkv admin node`, and `names.py` finds the node that an operator means.
`lines.py` has the texts in which the planner says what it does, and `problems.py` gives those about nodes their
kinds. `shortages.py` finds the groups with too few voters, and `options.py` has the tuning values.

It may import `raft/`, `shardctrler/` and `wire/`.
"""
