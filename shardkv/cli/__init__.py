"""The module with which running processes of 0.18 start and restart servers. Delete in 0.20."""
