"""Add-ons: the programs that are built on the store. The store and its operations work without them.

An add-on never changes what the store's operations mean, and adds no replicated state or feature level. It
imports only the modules that `tests/check/test_parts.py` lists for it. Its commands are in its module or
package `cli`, where `cli/command_table.py` finds them by name. Its modules are not public, and its loggers
are below `shardkv`.

Begin with `celery/`, which uses only the public clerk.

    backup/         backups, the archive of the logs, and restores
    resp/, http/    the proxies for Redis and HTTP clients
    proxy/          what the two proxies share
    web/            the web page of a controller
    load_dump/      `shardkv load` and `shardkv dump`
    benchmark/      the load generator of `shardkv bench`
    verify/         the checked load of `shardkv verify`
    celery/         the broker and the result backend for Celery
    otel/           the tracing of the clerk's calls with OpenTelemetry
"""
