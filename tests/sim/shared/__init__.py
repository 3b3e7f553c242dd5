"""The parts of `tests/sim/soaks/shared_soak.py`, in which all kinds of callers work on the same few dozen keys.

Begin with `model.py`, which is the specification of a key. Each caller uses one *door* to the cluster, and
records its calls as operations of that model.

    model.py              what each operation returns, and what it leaves behind
    history.py            the recorded calls, and the changes of each key
    checker.py            judges a history by the model, with `key_search.py` for each key
    shortest.py           shortens a wrong history
    restart_slack.py      the writes whose TTLs may be longer
    shared_commits.py     counts the Redis commands that have shared a commit
    draws.py              the keys, and random operations on them
    access.py             the users, and the check of their permissions

    door.py               what all callers have in common
    clerk_door.py         a clerk or a namespace, outside transactions
    transaction_door.py   its transactions and snapshots
    typed_door.py         a nested namespace with a codec
    lone_door.py          a clerk on the direct path
    grpc_door.py          gRPC, with `messages.py`
    http_door.py          HTTP
    redis_door.py         Redis, with `redis_commands.py`
    tenants.py            callers of those three whose users lose permissions
    observers.py          watches, mirrors and the change log, with `watched_copy.py` and `past_changes.py`
    running_ttls.py       checks that TTLs do not pause in a healthy cluster
    dead_group.py         checks that the death of a group which pipelines only read locks no other key

    front_ends.py         the gRPC service and the proxies, without listeners
    logins.py             the dialers and clerks of the users
    callers.py            starts a seed's callers and observers
    limits.py             the limits that a seed may shrink
    troubles.py           the faults

`tests/sim/suite/test_shared.py` lists the product's operations that no door calls, with the reasons.
"""
