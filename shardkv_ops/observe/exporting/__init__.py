"""What a process publishes about itself: metrics, health checks and its log.

Prometheus sends a request to `http.py`, for which `metrics.py` reads the replica. Begin with `metrics.py`:

    metrics.py      the Prometheus exporter
    http.py         the HTTP server for scrapes and health checks
    log_output.py   formats, limits and writes the log
    certificates.py has the metrics of the TLS files, also for proxies

It may import `observe/collecting/`, `observe/diagnosing/`, `observe/symptoms/`, `raft/`, `server/`,
`shardctrler/`, `state/`, `storage/` and `wire/`.
"""
