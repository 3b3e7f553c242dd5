"""Keeps an admin from enabling access control while nobody could log in."""

from shardkv.access.callers import user_of
from shardkv.access.payloads import parse
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts, Role
from shardkv.wire.security.auth import Caller


def lockout_denial(accounts: Accounts | None, caller: Caller, payload: bytes) -> str:
    """Prevent a lockout: reject enabling access control unless an admin can log in afterwards, either with
    a token or as this caller does now.
    """
    request = parse(ctl.AdminRequest, payload) or ctl.AdminRequest()
    if request.WhichOneof("op") != "access_control" or not request.access_control.enabled:
        return ""
    if accounts is None or accounts.enabled:
        return ""
    admins = [user for user in accounts.users.values() if user.role is Role.ADMIN]
    if not admins or any(user.has_token or user == user_of(accounts, caller) for user in admins):
        return ""  # If there is no admin at all, the controller rejects the request.
    names = ", ".join(user.name for user in admins)
    return (
        f"no admin could log in: {names} {'has' if len(admins) == 1 else 'have'} no token. Create a token "
        "(`admin user token`), or repeat the command with that user's certificate"
    )
