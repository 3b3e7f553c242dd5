"""Work queues, which clients build from ordinary keys with conditional transactions.

Begin with `keys.py`, which has the layout in keys. `claims.py` has the safety argument. The calls are in
`client/_async/queues.py`, and a job then passes these files in order:

    clock.py            gives the job its due time and its id
    search.py           finds free jobs at the head of the queue, or waits for one
    worker.py           claims them in one optimistic transaction
    jobs.py             `Job`, which the program gets
    claims.py           renews the claim while the program works, and then gives it up

The other files support them:

    store.py            the reads and transactions, on the event loop of the clerk's core
    within.py           adds a job to a transaction even if the async call is not awaited
    workers.py          keeps one worker for each process and event loop
    shared_scans.py     lets the concurrent calls of a worker share a scan
    claim_line.py       lets the workers of a crowded queue take turns to claim jobs
    poller_election.py  elects the idle worker that watches the queue
    inventory.py        counts or purges a whole queue
    options.py          the settings and the tuning values

It may import `client/` and `wire/`.
"""
