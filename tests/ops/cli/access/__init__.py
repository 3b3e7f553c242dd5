"""The tests of the commands for certificates, users and quotas."""
