"""The gateway: the gRPC front end of a process, which executes calls here or at other replicas.

Begin with `service.py`, the service `KV`. A call passes these files in order:

    server.py            a pool of grpcio servers, to which the main port passes its gRPC connections
    interceptor.py       admits the call, within the limits of `open_calls.py` and `parking.py`
    service.py           turns the request into operations; `batch.py` does so for those on single keys
    executor.py          executes them at this replica, or has them forwarded, and retries them
    retry_pacing.py      spaces those retries while many calls wait
    forwarding.py        sends them to another replica, as a clerk would; `bulk_frames.py` has the large ones
    errors.py            turns a failure into a status code, a message and trailing metadata

`transactions.py` serves the call `Txn`, with `idempotent.py`, and `snapshots.py` the read snapshots. A process
has no permissions for keys, so it calls other replicas in the name of its caller:

    principal.py         the caller for which the process acts
    logins.py            keeps the clients of each login in a pool
    clerks.py            runs cross-group transactions and watches with a clerk for each login
    local_dialer.py      serves the callers that have only a certificate

A proxy runs the service without a replica. `proxy_service.py` is its interface, and `replace.py` adds a call.

The other services:

    controller.py        the service `Controller`, with the handlers of `controller_handlers.py`
    controller_proxy.py  forwards that service from a group's replica to the controllers
    issue_time.py        supplies the controllers' time to an admin request that has none
    health.py            health checks and reflection

It may import `access/`, `client/`, `raft/`, `server/`, `shardctrler/`, `state/` and `wire/`.
"""
