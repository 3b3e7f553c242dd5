"""The tests of logins, permissions, quotas and the audit log."""
