"""Reverts the retained changes of a period. `api.py` has the call, and does the network I/O."""
