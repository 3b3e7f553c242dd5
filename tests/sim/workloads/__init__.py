"""The clients of a simulated cluster.

A workload starts callers in a world, records what they see, and checks that against a guarantee. Begin with
`mixed.py`, which most simulations run.

    mixed.py             reads and writes, which must be linearizable
    pipelines.py         several writes to one key at once, which must keep their order
    lanes.py             writes in all lanes of a clerk, checked against each key's whole history
    crowd.py             many clerks whose frames the servers merge
    lone_clerks.py       clerks on the direct path
    transactions.py      transactions across shards, which must be strictly serializable
    spanning.py          concurrent transactions whose keys and ranges a split can divide
    starvation.py        transactions that lock the keys which other clients need
    versions.py          conditional writes and resumed watches
    watches.py           watchers of counters, which must see every value
    expiry.py            keys with TTLs
    returning_shard.py   many keys with TTLs, whose shard leaves and returns
    locks.py             callers that acquire locks
    legacy_locks.py      clerks that acquire locks without a queue
    registrations.py     processes that register themselves
    queues.py            a work queue
    console.py           an operator's command line
    administration.py    an add-on's connection for administration
    timeouts.py          the check that each call of any workload ends by its timeout
"""
