"""Access control at one process: authorization, the local copy of the users, quotas and the audit log."""
