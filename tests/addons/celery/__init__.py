"""The tests of the broker and the result backend, in-process and with real workers.

Begin with `test_queues.py` for the first kind, and with `test_workers.py` for the second.

    conftest.py      the fixtures of the in-process tests, whose cluster is one state machine
    application.py   the Celery application, whose tasks record their runs in a file
    site.py          real Celery processes that share one cluster
    scenarios.py     faults that hit real workers, on either broker of `brokers.py`

Celery's own canvas tests can run on shardkv too. Unpack its source distribution outside the repository, and
install `pytest-rerunfailures`. The tests need a Redis server as their side channel (`REDIS_HOST`,
`REDIS_PORT`). About a third skip unless `result_backend` starts with `redis`, so let those conditions accept
`shardkv`. Then run, for about half an hour:

    export TEST_BROKER=shardkv://127.0.0.1:7400 TEST_BACKEND=shardkv://127.0.0.1:7400
    pytest -p celery.contrib.pytest t/integration/test_canvas.py

With Celery 5.7.0, expect three failures. `test_chord_on_error` reads the Redis backend's keys from Redis.
`test_chord_header_id_duplicated_on_rabbitmq_msg_duplication` and `test_error_propagates_from_chord` fail on
Redis too. On a busy machine, some tests of chords need longer waits.
"""
