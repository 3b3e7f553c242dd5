"""Explains to a caller that is not logged in what its login lacks."""

from shardkv.access.callers import is_disabled, predates_removal
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.calls import WRONG_LOGIN, Permission
from shardkv.wire.security.auth import Caller
from shardkv.wire.util.text import format_time

LOGIN_HINTS = {  # How to log in, by the name of the listener as in the audit log.
    "main": "use `--user` and `--token-file`, or `login=` in a program",
    "grpc": "send the metadata `authorization: Bearer NAME:TOKEN`",
    "page": "enter a user name and its token",
}
LOGIN_NOT_UNDERSTOOD = f"this cluster needs a login: {LOGIN_HINTS['grpc']}, once and in exactly this form"


def login_advice(accounts: Accounts, caller: Caller, permission: Permission, listener: str) -> str:
    """Explain to an unknown caller what its login lacks, and how to log in at the listener that it used."""
    if caller.unreadable_login:
        return LOGIN_NOT_UNDERSTOOD
    if caller.user in accounts.users and predates_removal(accounts, caller):
        return (
            f"the certificate may be that of an earlier user {caller.user!r}, who was removed at "
            f"{format_time(accounts.removed_ms[caller.user])}: get a new one. Unless it is from `shardkv "
            "certs`, its validity must begin after that time"
        )
    if is_disabled(accounts, caller):
        return f"user {caller.user!r} is disabled since a restore: ask an admin for `shardkv admin user enable`"
    if caller.wrong_login or caller.verifier is not None:
        return WRONG_LOGIN
    if caller.user:
        return (
            f"this cluster has no user {caller.user!r}, which is the name in the certificate: log in with a "
            "token, or ask an admin to add the user (`shardkv admin user add`)"
        )
    if permission is Permission.OPERATOR:
        return "use the cluster's secret (`--secret-file`), or log in as an admin (`--user` and `--token-file`)"
    return f"this cluster needs a login: {LOGIN_HINTS[listener]}"
