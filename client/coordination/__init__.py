"""The protocols behind `client/locks.py`, `client/watching.py` and `client/mirror.py`: leases and feeds."""
