"""The tests of the commands for backups. `tests/backup/` has those of the mechanisms."""
