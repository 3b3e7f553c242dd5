"""Withdraws the credentials that a change of the users would leave valid: certificates, and the cluster secret.

Both are recorded in the list of revocations (`accounts.py`), and *before* the change. So the record is wherever
the change is, also after a recovery or a restore. The leader renews a recorded secret until no process accepts
it (`shardkv_ops/process/cluster_wide/lingering_access.py`).
"""

import os
from contextlib import suppress
from hashlib import blake2b

from shardkv.raft import RaftError, Replica
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import is_certificate
from shardkv.shardctrler.host import ControllerHost
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.security.auth import CERTIFICATE_ID_BYTES
from shardkv.wire.security.secrets import key_id

EVERYBODY = "everybody"  # Until access control is on, anybody may have been given the secret.
RETRIED = (
    "The old secret keeps an admin's permissions until the controllers have renewed it, which they retry. "
    "`shardkv status` shows a problem until then"
)


def _holder_in(request: pb.AdminRequest) -> str:
    """Who may know the secret, and may lose permissions by this request. Empty if nobody does."""
    if request.access_control.enabled:
        return EVERYBODY
    name = request.remove_user.name or ("" if request.set_user.create else request.set_user.name)
    return name and f"user {name}"


class Withdrawals:
    """The leader's part. Its methods raise RaftError, and AdminRejection if nothing can be recorded."""

    def __init__(self, replica: Replica, machine: ControllerMachine, host: ControllerHost) -> None:
        self._replica, self._machine, self._host = replica, machine, host

    async def prepare(self, request: pb.AdminRequest) -> str:
        """Do what must precede a request. Returns a warning if the old secret stays valid for now.

        The secret is renewed first, because the requester may be the one who loses its permissions.
        """
        accounts, name = self._machine.accounts, request.remove_user.name
        if name in accounts.all_users and self._host.status().certificates is not None:
            accounts.without_user(name)  # A user who cannot be removed must keep its certificates.
            await self._record(pb.Revocation(removed_user=name, removed_ms=self._replica.wall_ms()))
        is_new = accounts.revokes_admin(request) and any(self._host.secrets())
        if not is_new and not self.due_renewal(request):
            return ""
        is_optional = (
            request.access_control.enabled and not request.access_control.force and not accounts.enabled
        )
        failure = await self.renew_secret(_holder_in(request), is_required=is_new and not is_optional)
        if failure and is_optional:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                f"access control is still off, and {failure}. With --force it is enabled anyway, and anyone "
                "who has the cluster secret remains an operator until it is renewed",
            )
        if failure and name and name not in accounts.all_users:  # The removal is being repeated.
            raise AdminRejection(RejectionCode.UNSAFE, f"user {name} is deleted, but {failure}. {RETRIED}")
        return failure and f"{failure}. {RETRIED}"

    def due_renewal(self, request: pb.AdminRequest) -> str:
        """A warning if an earlier request like this one has withdrawn a secret that is still in use."""
        holder = _holder_in(request)
        return (
            f"the cluster's secret was not renewed. {RETRIED}" if holder and self.knows_secret(holder) else ""
        )

    def knows_secret(self, holder: str) -> bool:
        """Whether this process still accepts a secret that was withdrawn from `holder`."""
        return not self._machine.accounts.secrets_of(holder).isdisjoint(self.secret_ids())

    async def renew_secret(self, holder: str, is_required: bool) -> str:
        """Renew the secret, and return the reason if that fails. If it `is_required`, it is then retried."""
        withdrawn = pb.Revocation(secret_holder=holder, secret_ids=self.secret_ids())
        code, body = parse_reply(await self._host.renew_secret())
        if code is Code.OK:
            # The renewal has succeeded in any case. The record only serves a restore onto the old secret.
            with suppress(RaftError, AdminRejection):
                await self._record(withdrawn)
            return ""
        if is_required:
            await self._record(withdrawn)
        return body.decode(errors="replace")

    def secret_ids(self) -> list[bytes]:
        """The ids of the secrets that this process accepts."""
        return [key_id(secret) for secret in self._host.secrets()]

    async def _record(self, entry: pb.Revocation) -> None:
        if is_certificate(entry):
            return  # It has no secret, and so withdraws nothing.
        entry.id = blake2b(entry.SerializeToString(), digest_size=CERTIFICATE_ID_BYTES).digest()
        if entry.id in self._machine.accounts.revoked:
            return
        revoke = pb.Revoke(certificates=[entry], force=True).SerializeToString()
        request = pb.AdminRequest(
            session=os.urandom(16), seq=1, issued_ms=self._replica.now_ms(), revoke=revoke
        )
        reply = pb.AdminReply.FromString(await self._replica.propose(request.SerializeToString()))
        if reply.refusal:
            raise AdminRejection(RejectionCode(reply.refusal), reply.message)
