"""The archiver and the writers that `tests/sim/backup_soak.py` runs."""
