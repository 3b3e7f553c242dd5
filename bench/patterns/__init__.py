"""The benchmark of application patterns, which `make bench-guard` runs against the last release.

Begin with `__main__.py`, which measures each cell (`cells.py`) on each store (`stores.py`) and prints the
table. `verdict.py` decides whether the guard fails.

Each measurement has a new process, `load.py`, whose callers are in `clerk_callers.py` and `redis_callers.py`.
The idle watchers have a process too, `watchers.py`. Both run with the clerk of the revision that is measured,
so they use only its public API.
"""
