"""The API for asyncio programs. `scripts/unasync.py` generates its twin in `client/_sync/`.

Begin with `single_keys.py`. A new call belongs here, and whatever it needs that does not wait belongs in the
folder of its feature.

    clerk.py        `AsyncShardClerk`, which combines the calls of the other files
    single_keys.py  get, put and the other calls on one key
    keys.py         scans, batches, locks and watches; the other features have a file each
    driver.py       gives an operation its deadline, submits it to the core, and waits for the result
    bindings.py     creates one core for each event loop that uses the clerk, and closes it with that loop
    opening.py      a result that can be awaited, or entered with `async with`

It may import `client/` and `wire/`.
"""
