"""The clerk's side of read snapshots. `_async/snapshots.py` has the calls; the other files take snapshots and read them."""
