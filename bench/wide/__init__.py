"""Times each feature through each interface that has it, with one caller. This is `make bench-wide`.

Begin with `rows.py`, which lists the jobs with their interfaces, sizes and baselines. `__main__.py` lets the
stores (`stores.py`) take turns in each job, and `report.py` formats the times and judges them.

Each store has one process that calls it, `caller.py`. That runs with the clerk of the revision that is
measured, so it uses only the public API. A job is written once, in `jobs.py`, and takes its keys and values
from `data.py`. It calls an adapter, which has one method for each feature of its interface:

    via_clerk.py    the blocking clerk, the async clerk, and a namespace with the JSON codec
    via_grpc.py     gRPC, and the HTTP proxy, which has the same calls besides its plain routes
    via_redis.py    the Redis proxy, through redis-py
    via_command.py  the commands `shardkv` and `etcdctl`
    via_etcd.py     etcd, through grpcio
"""
