"""Adds a backup's users and quotas to a cluster that has users of its own (`restore --merge-users`).

Each is added with the request that an admin would send, so controllers of any version accept it. What the
cluster has is never changed, which also makes it safe to repeat an interrupted merge.
"""

from __future__ import annotations

from collections import Counter

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.sealing import sealed_verifier
from shardkv.wire.util.text import plural

_Addition = tuple[str, pb.AdminRequest]  # What is added, in words, and the request that adds it.


async def merge_users(
    controller: ControllerClient, state: bytes, who: Login | Operator | None, timeout: float
) -> tuple[str, str]:
    """The arguments, results and errors are those of `ControllerClient.import_state`."""
    saved = _accounts(state)
    own = _accounts(await controller.export_state(who, timeout))
    additions = _missing_users(saved, own, who) + _missing_quotas(saved, own)
    warnings: list[str] = []
    done = Counter[str | None]()  # The number of successful requests, by their operation.
    for what, request in additions:
        # A wait for the last change covers all. A dead machine would otherwise delay each of them.
        is_last = request is additions[-1][1]
        try:
            await controller.admin(request, timeout, awaits_replicas=is_last)
            done[request.WhichOneof("op")] += 1
        except AdminRefused as error:
            warnings.append(f"{what} was not added: {error}")

    if saved.enabled and not own.enabled:
        warnings.append("access control was on, and is OFF here: run `shardkv admin access enable`")
    added = f"{plural(done['set_user'], 'user')} and {plural(done['set_quota'], 'quota')}"
    return f"added {added}; existing users are unchanged", "; ".join(warnings)


def _missing_users(saved: pb.Accounts, own: pb.Accounts, who: Login | Operator | None) -> list[_Addition]:
    own_names = {user.name for user in own.users}
    additions = []
    for user in saved.users:
        if user.name in own_names:
            continue
        change = pb.SetUser(name=user.name, create=True, role=user.role, prefixes=user.prefixes)
        if user.verifier:  # A user without one logs in with a certificate.
            change.verifier = sealed_verifier(user.verifier, who)
        additions.append((f"user {user.name!r}", pb.AdminRequest(set_user=change)))
    return additions


def _missing_quotas(saved: pb.Accounts, own: pb.Accounts) -> list[_Addition]:
    already_limited = {(quota.user, quota.prefix) for quota in own.quotas}
    return [
        (f"the quota of {quota.user or quota.prefix!r}", pb.AdminRequest(set_quota=quota))
        for quota in saved.quotas
        if (quota.user, quota.prefix) not in already_limited
    ]


def _accounts(state: bytes) -> pb.Accounts:
    exported = pb.ExportedState.FromString(state)
    if exported.format != 1:
        raise ValueError(f"the controllers' state has format {exported.format}: use a newer version of shardkv")
    return pb.Accounts.FromString(exported.accounts)
