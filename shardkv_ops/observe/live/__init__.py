"""A live view of the cluster as JSON, reduced to what a user may see. The web page shows it.

Begin with `view.py`, which is the interface. A request passes these files in order:

    view.py         fetches an overview of the cluster, and caches it for all viewers
    history.py      keeps the recent rates and latencies, for the charts
    document.py     builds the JSON document

It may import `observe/collecting/`, `observe/diagnosing/`, `observe/symptoms/`, `shardctrler/` and `wire/`.
"""
