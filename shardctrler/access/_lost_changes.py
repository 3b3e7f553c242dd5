"""The warning of every command that continues with a copy of the accounts which may be outdated."""

from __future__ import annotations


def describe_lost_changes(which: str) -> str:
    """`which` continues "changes of access", and says which changes the copy lacks."""
    return (
        f"changes of access {which} are lost, so removed users, old tokens and revoked certificates may have "
        "returned. Once the cluster serves, check `shardkv admin user list` and `shardkv admin revoke --list`, "
        "and repeat your latest changes of users, tokens, roles, prefixes, quotas and revocations, and any "
        "`admin access enable` or `renew-secret`"
    )
