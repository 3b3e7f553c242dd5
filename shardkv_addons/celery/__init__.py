"""A broker and a result backend for Celery, built on the clerk's public API (docs/addons/celery.md).

    broker_url = result_backend = "shardkv://host:7400"

Begin with `channel.py`, which implements kombu's interface together with `transport.py`. `store.py` lists the
keys that this package writes. A task passes these files in order:

    publications.py     adds the task to its queue at most once, within the time of `retry_policy.py`
    queues.py           claims it in a worker's background thread, within the limit of `prefetch.py`
    inbox.py            passes it to the worker's event loop
    task_starter.py     holds it until the pool can start it at once
    starts.py           makes the writes that must precede the start; `attempts.py` counts the attempts
    start_records.py    keeps a record of a running task that has no job, so that it cannot vanish
    backend.py          stores the result, for which the caller waits in `waiting.py`
    settlements.py      finishes or retries the task's job, in the batches of `outbox.py`

`worker.py` is the step that adds the task starter to a worker. The other features of Celery have a file each:

    chords.py           the barrier of a chord
    broadcasts.py       remote control, events and fanout exchanges
    routes.py           exchanges and bindings
    temporary_queues.py lets the bindings of unused temporary queues expire
    replies.py          receives the results of the backend `rpc://`
    revocations.py      revocations that outlast the workers
    burials.py          fails the tasks that have no attempts left, or whose worker is gone
    strategies.py       records the starts of tasks that have their own `Strategy`

`outages.py` repeats calls while the cluster is down, and `options.py` has the settings. `internals.py` has all
uses of Celery's and kombu's internals.

Applications import it through `shardkv/celery/__init__.py`.
"""
