"""Work queues. `api.py` has the calls, `keys.py` the layout in keys, and `claims.py` the safety argument."""
