"""Automatic balancing: splitting, merging and moving shards according to their size and load.

Begin with `rules.py`, which lists the rules in their order. Only `balancer.py` does I/O. It is the control loop
at the controllers' leader, and takes the groups' load reports through these steps:

    loads.py            keeps a sliding window of each group's reports
    decision.py         the input and the output of one decision
    view.py             the cluster as that decision sees it, including the effects of its own operations
    rules.py            chooses the operations, by the rules of the next three files
    space_rules.py      spreads data over the groups
    load_rules.py       spreads load over the groups
    shard_rules.py      splits large shards, and merges cold ones

`balancer.py` proposes each operation as an ordinary admin request. The state machine records it in `state.py`,
so that the limits survive a change of leader. The rules consult these files:

    liveness.py         which groups are excluded, because they do not report
    slowness.py         which groups are slow
    disks.py            how full each group's disks are
    split_keys.py       where a split divides a shard's load
    cooldowns.py        what the last hour's operations forbid, so that no shard moves back and forth
    move_limits.py      how many moves a group or machine may take part in

`options.py` has the tuning values, and `modes.py` the modes. `heat.py` turns the reports into the heat map.

It may import `raft/`, `shardctrler/` and `wire/`.
"""
