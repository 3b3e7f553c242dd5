"""The archiver and the writers that `tests/sim/soaks/backup_soak.py` runs."""
