"""Observability: a process's metrics, health checks and logs, and a cluster's overview and diagnosis.

Each process reports its status on request. `collecting/` gathers those statuses into an *overview* of the
cluster, and `diagnosing/` derives the problems and the advice that `status`, `top` and the web page show.

Begin with `collecting/overview.py`, and then read `diagnosing/diagnosis.py`. The folders build on each other:

    symptoms/       the problems that the statuses of one process or one group show
    collecting/     requests the statuses, and builds the overview
    diagnosing/     the problems of the whole cluster, and what to do about them
    live/           the overview and the diagnosis as JSON, for the web page
    exporting/      a process's own metrics, health checks and log

A new status field is declared in `wire/status.py`. The alerts and the dashboard are in `deploy/`.

It may import no other folder.
"""
