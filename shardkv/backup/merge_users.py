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
    saved, own = _accounts(state), _accounts(await controller.export_state(who, timeout))
    rejected = list[str]()

    async def add(what: str, request: pb.AdminRequest) -> bool:
        try:
            await controller.admin(request, timeout)
        except AdminRefused as error:
            rejected.append(f"{what} was not added: {error}")
            return False
        return True

    names, users, quotas = {user.name for user in own.users}, 0, 0
    for user in saved.users:
        if user.name not in names:
            change = pb.SetUser(name=user.name, create=True, role=user.role, prefixes=user.prefixes)
            change.verifier = user.verifier and sealed_verifier(user.verifier, who)
            users += await add(f"user {user.name!r}", pb.AdminRequest(set_user=change))
    limited = {(quota.user, quota.prefix) for quota in own.quotas}
    for quota in saved.quotas:
        if (quota.user, quota.prefix) not in limited:
            what = f"the quota of {quota.user or quota.prefix!r}"
            quotas += await add(what, pb.AdminRequest(set_quota=quota))
    left = list(rejected)
    if saved.enabled and not own.enabled:
        left.append("access control was on, and is OFF here: run `shardkv admin access enable`")
    done = f"added {plural(users, 'user')} and {plural(quotas, 'quota')}; existing users are unchanged"
    return done, "; ".join(left)


def _accounts(state: bytes) -> pb.Accounts:
    exported = pb.ExportedState.FromString(state)
    if exported.format != 1:
        raise ValueError(f"the controllers' state has format {exported.format}: use a newer version of shardkv")
    return pb.Accounts.FromString(exported.accounts)
