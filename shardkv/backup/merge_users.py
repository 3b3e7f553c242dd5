"""Adds a backup's users and quotas to a cluster that has users of its own (`restore --merge-users`).

Each is added with the request that an admin would send, so controllers of any version accept it. What the
cluster has is never changed, which also makes it safe to repeat an interrupted merge.
"""

from __future__ import annotations

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.sealing import sealed_verifier
from shardkv.wire.util.text import plural


async def merge_users(
    controller: ControllerClient, state: bytes, who: Login | Operator | None, timeout: float
) -> tuple[str, str]:
    """The arguments, results and errors are those of `ControllerClient.import_state`."""
    saved = _accounts(state)
    own = _accounts(await controller.export_state(who, timeout))
    warnings: list[str] = []

    async def add(what: str, request: pb.AdminRequest) -> bool:
        try:
            await controller.admin(request, timeout)
        except AdminRefused as error:
            warnings.append(f"{what} was not added: {error}")
            return False
        return True

    own_names = {user.name for user in own.users}
    added_users = 0
    for user in saved.users:
        if user.name in own_names:
            continue
        change = pb.SetUser(name=user.name, create=True, role=user.role, prefixes=user.prefixes)
        if user.verifier:  # A user without one logs in with a certificate.
            change.verifier = sealed_verifier(user.verifier, who)
        if await add(f"user {user.name!r}", pb.AdminRequest(set_user=change)):
            added_users += 1

    already_limited = {(quota.user, quota.prefix) for quota in own.quotas}
    added_quotas = 0
    for quota in saved.quotas:
        if (quota.user, quota.prefix) in already_limited:
            continue
        if await add(f"the quota of {quota.user or quota.prefix!r}", pb.AdminRequest(set_quota=quota)):
            added_quotas += 1

    if saved.enabled and not own.enabled:
        warnings.append("access control was on, and is OFF here: run `shardkv admin access enable`")
    added = f"{plural(added_users, 'user')} and {plural(added_quotas, 'quota')}"
    return f"added {added}; existing users are unchanged", "; ".join(warnings)


def _accounts(state: bytes) -> pb.Accounts:
    exported = pb.ExportedState.FromString(state)
    if exported.format != 1:
        raise ValueError(f"the controllers' state has format {exported.format}: use a newer version of shardkv")
    return pb.Accounts.FromString(exported.accounts)
