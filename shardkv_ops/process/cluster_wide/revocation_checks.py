"""The preflight check of a revocation (`preflight.py`): it must neither cut off a replica nor lock out the
admins.
"""

from collections.abc import Collection

from shardkv.shardctrler.access.accounts import FORCE_ADVICE, Accounts, Role
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.server import ControllerServer
from shardkv.shardctrler.shardctrler_pb2 import Revoke
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS
from shardkv_ops.process.cluster_wide.process_list import take_census


def check_admin_remains(accounts: Accounts, request: Revoke, caller: str) -> None:
    """Raise AdminRejection if the request takes an admin's certificate, and no admin is known to keep one.

    The state machine assumes that every admin has a certificate until one of theirs is revoked. But an admin
    may have only a token, which is no way in, because every connection needs a certificate. The stricter rule
    is here, because controllers of all versions must apply a log entry alike.
    """
    if request.force or not accounts.enabled:
        return
    admins = {user.name for user in accounts.users.values() if user.role is Role.ADMIN}
    new = [each for each in request.certificates if each.id not in accounts.revoked]
    revokes_caller = any(each.id == request.caller for each in new)
    affected = {each.user for each in new}
    certified = set(request.certified)
    if revokes_caller:
        affected.add(caller)  # An admin with a token may have connected with somebody else's certificate.
    else:
        certified.add(caller)
    if admins & affected and not admins & certified:
        reason = (
            f"no admin would have a certificate left, as far as is known ({', '.join(sorted(admins))}), and a "
            "token alone does not connect: run this command as an admin whose certificate stays valid, or "
            "create one with `shardkv certs` or your own CA first"
        )
        raise AdminRejection(RejectionCode.NO_ADMIN, f"{reason}{FORCE_ADVICE}")


async def check_revocation(
    server: ControllerServer,
    dialer: Dialer,
    revoked: Collection[bytes],
    force: bool,
    allows_silent: bool = False,
) -> None:
    """Unless `force` is set, raise AdminRejection if a replica uses one of the `revoked` certificates, or if a
    process does not reply. `allows_silent` waives only the second check.
    """
    if force:
        return
    needs_replies = not allows_silent
    # A process that is merely late must not cause a rejection.
    timeout = INTERACTIVE_TIMEOUT_SECONDS if needs_replies else STATUS_TIMEOUT_SECONDS
    census = await take_census(server, dialer, timeout)
    supervisors = census.processes.supervisors
    remedy = "decommission its node with --wait, which needs three other nodes" if supervisors else "replace it"
    for address, status in census.statuses.items():
        if address not in supervisors and bytes.fromhex(status.certificates.id) in revoked:
            reason = f"the replica at {address} would be locked out: give it a new certificate, or {remedy}"
            raise AdminRejection(RejectionCode.UNSAFE, f"{reason}{FORCE_ADVICE}")
    if census.silent and needs_replies:
        reason = (
            f"{census.silent[0]} does not reply, so it may use the certificate: "
            "start it, unless you want to lock it out"
        )
        raise AdminRejection(RejectionCode.UNSAFE, f"{reason}{FORCE_ADVICE}")
