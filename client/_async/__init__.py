"""The API for asyncio programs. `scripts/unasync.py` generates its twin in `client/_sync/`.

Begin with `single_keys.py`. A new call belongs here, and whatever it needs that does not wait belongs in the
folder of its feature. The objects of locks, watches and mirrors are there too, and are not generated: change
both twins in `client/coordination/locks.py`, `client/watches/api.py` or `client/mirrors/api.py`.

    clerk.py        `AsyncShardClerk`, which combines the calls of the other files
    single_keys.py  get, put and the other calls on one key
    keys.py         `pop`, ranges, batches and `history`, and the calls that create locks, watches and mirrors
    driver.py       has the constructor, submits an operation with its deadline, and waits for the result
    bindings.py     creates one core for each event loop that uses the clerk, and closes it with that loop
    opening.py      a result that can be awaited, or entered with `async with`

`transactions.py`, `snapshots.py`, `queues.py`, `namespaces.py` and `undo.py` have one feature each.
`fenced_reads.py` has the steps of the transactions that only read.
The twin of `driver.py` is handwritten. A new argument of the constructor also belongs in `client/endpoint.py`.

It may import `client/` and `wire/`.
"""
