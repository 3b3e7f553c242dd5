"""Work queues, as a recipe of the client. `keys.py` has the layout, and `claims.py` the safety argument."""
