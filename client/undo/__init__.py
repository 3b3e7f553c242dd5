"""Reverts the retained changes of a period. `_async/undo.py` has the call, and does the network I/O."""
