"""Benchmarks and acceptance runs. None is part of `make test`, and all terminate on their own.

Begin with `quick.py`, which is `make bench`. Like most others, it starts a cluster of real processes
(`live.py`), puts it under load, and prints the figures. Run one with `python -m bench.NAME`. They share their
command line (`command.py`), the isolation from the shell's settings (`isolation.py`), and `cpu.py`.

    Two revisions   `pairs.py` compares the servers' CPU per operation, and `clerks.py` the clerk's. Their load
                    comes from `pair_load.py` and `clerk_load.py`. `put_cost.py` counts the work of one put,
                    and runs `put_work.py` for that.
    Every feature   `wide/` times one caller's jobs through each interface, on any revisions and on etcd.
    Applications    `patterns/` runs rate limiters, locks and the like with up to thousands of callers, on any
                    revisions and on Redis.
    Other stores    `vs_etcd/` compares with etcd and others, `redis_proxy.py` with Redis, and
                    `celery_brokers.py` with Celery on Redis. `vs_sharded/` compares migrations with those of
                    Valkey and MongoDB.
    Features        `transactions.py`, `snapshots.py`, `queues.py`, `expiry.py` and `migration.py` measure one
                    each under load. `tracing.py` measures what a span adds to a call.
    Stress          `overload.py` offers too much load, `hostile.py` floods the port with connections,
                    `slow_syncs.py` delays syncs, and `cold_data.py` has more data than cache.
    Size            `scale.py` has many keys, shards or watchers, and `many_groups.py` many groups.
                    `scale_out.py` measures how the rate grows with the groups, and `life/` takes one group
                    through its life. `aging.py` restarts replicas that have run for long.
    Large clusters  `large.py` simulates them, `controllers/` measures their controllers, and `node_planner.py`
                    one round of their planner.
    Acceptance      `acceptance.py` runs scenarios on real input, such as killing every leader in turn.
"""
