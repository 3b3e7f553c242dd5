"""Diagnoses a whole cluster from its overview, and says what the operator should do.

It joins the findings of `symptoms/` with those that need the whole overview.
Begin with `diagnosis.py`:

    diagnosis.py        lists the cluster's problems
    verdict.py          sums them up as healthy, degraded or critical
    availability.py     which shards clients can use
    migrations.py       the progress of migrations, and what blocks them
    ownership.py        the shards whose owner a recovery has left in doubt
    lookup_problems.py  processes whose host names could not be resolved
    last_resort.py      when advice may name a command that loses data
    folding.py          folds the messages that repeat for many groups

These files concern a cluster of nodes:

    node_summary.py     describes the nodes, and the groups that depend on one host or zone
    node_advice.py      what to do about a machine or a group that is down
    survivors.py        which replicas of a group have survived
    old_disks.py        whether the disk of a node may start again
    recovery_advice.py  the commands of last resort

These files serve particular commands and checks:

    capacity.py         whether a group's disks can hold more shards
    departed.py         when the processes of a group that has left can be stopped
    throttling.py       who is throttled by a quota
    levels.py           the feature levels, and what blocks their rise

It may import `observe/collecting/`, `observe/symptoms/`, `planning/`, `shardctrler/` and `wire/`.
"""
