"""Compares the migration of a key range with that in other sharded stores. Begin with `__main__.py`.

- `cases.py` defines the data.
- `store.py` has what all stores share, and `ours.py`, `valkey.py` and `mongodb.py` set up one each.
- `move.py` measures and verifies one move, during the load from `callers.py`.
"""
