"""The clerk's side of read snapshots. `api.py` has the calls; the other files take snapshots and read them."""
