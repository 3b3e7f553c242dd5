"""The leader's task that ends lingering access: that of decommissioned nodes, and that of withdrawn secrets.

All that is due follows from the replicated state, so the next leader continues the work.
"""

import asyncio
import logging
import os

from shardkv.raft import RaftError
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.nodes.state import changed
from shardkv.shardctrler.nodes_pb2 import Node, NodeChange
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS
from shardkv_ops.observe.symptoms.pods import pod_of
from shardkv_ops.process.cluster_wide.process_list import take_census

log = logging.getLogger("shardkv.process.cluster_wide.lingering_access")

# The interval between two rounds. Work on a node begins in the round after the one that finds it. That leaves
# the node, and a command that waits with the same credentials, the time to learn that it is decommissioned.
ROUND_SECONDS = 2.0
RETRY_SECONDS = 5.0  # A round that has failed is followed by this further delay.
REVOKE_WAIT_MS = 10_000


class LingeringAccess:
    """Every controller runs this, and acts while it leads."""

    def __init__(self, server: ControllerServer, dialer: Dialer) -> None:
        self._server, self._dialer = server, dialer
        self._unused_secrets: frozenset[str] = frozenset()  # No process accepts these any more.

    async def run(self) -> None:
        last_failure = ""
        while True:
            nodes = self._server.machine.nodes.nodes.values()
            due = [node.id for node in nodes if node.state == Node.REMOVED and node.access == Node.HELD]
            await asyncio.sleep(ROUND_SECONDS)
            if not self._server.replica.is_leader:
                continue
            try:
                failures = [await self._end_access(id) for id in due]
                failure = await self._renew_withdrawn_secret() or next(filter(None, failures), "")
            except (RaftError, AdminRejection) as error:
                failure = str(error)
            if failure:
                if failure != last_failure:
                    log.warning("withdrawn credentials still work, so this is retried: %s", failure)
                await asyncio.sleep(RETRY_SECONDS)
            last_failure = failure

    async def _renew_withdrawn_secret(self) -> str:
        """Renew the secret if any process accepts a withdrawn one. Returns the reason if that fails."""
        server = self._server
        withdrawn = server.machine.accounts.withdrawn_secrets
        own = {id.hex() for id in server.withdrawals.secret_ids()}
        if not own or (withdrawn <= self._unused_secrets and withdrawn.isdisjoint(own)):
            return ""
        await server.replica.read_barrier()  # The members and groups must be current.
        # The previous leader may have failed in the last step of a renewal, so our own secrets prove nothing.
        census = await take_census(server, self._dialer, STATUS_TIMEOUT_SECONDS)
        accepted = own.union(*(status.secrets or () for status in census.statuses.values()))
        if withdrawn & accepted:
            code, body = parse_reply(await server.host.renew_secret())
            return "" if code is Code.OK else body.decode(errors="replace")
        if census.silent:
            await asyncio.sleep(RETRY_SECONDS)
        else:
            self._unused_secrets = withdrawn
        return ""

    async def _end_access(self, id: int) -> str:
        """End the access of a decommissioned node, and record the outcome. Returns the reason if that fails."""
        server = self._server
        await server.replica.read_barrier()
        node = server.machine.nodes.nodes[id]
        others = [each for each in server.machine.nodes.nodes.values() if each.state != Node.REMOVED]
        is_shared = False
        if node.certificate:
            # Pods share their certificate, but load a new one at different times.
            is_shared = bool(pod_of(node.address)) or any(o.certificate == node.certificate for o in others)
            if not is_shared:
                reply = await self._revoke(node.certificate)
                is_shared = reply.refusal == RejectionCode.UNSAFE  # A replica uses the certificate.
                if reply.refusal and not is_shared:
                    return str(reply.message)
                if reply.unconfirmed_groups:
                    return f"group {reply.unconfirmed_groups[0]} has not confirmed a revocation"
        if any(server.host.secrets()):
            holder = f"node {id:016x}"
            if any(each.address == node.address for each in others):
                is_shared |= not node.certificate  # Only the disk is retired. Its machine keeps the secret.
            elif not server.machine.accounts.secrets_of(holder):
                if failure := await server.withdrawals.renew_secret(holder, is_required=True):
                    return failure
            elif server.withdrawals.knows_secret(holder):
                return ""  # `_renew_withdrawn_secret` retries.
        table = server.machine.nodes
        ended = changed(table.nodes[id], access=Node.SHARED if is_shared else Node.ENDED)
        return await server.nodes.commit(NodeChange(version=table.version, nodes=[ended]))

    async def _revoke(self, certificate: bytes) -> pb.AdminReply:
        # No user loses a certificate, so every admin keeps what it has.
        revoke = pb.Revoke(allows_silent=True, certified=sorted(self._server.machine.accounts.admins()))
        revoke.certificates.add().ParseFromString(certificate)
        request = pb.AdminRequest(session=os.urandom(16), seq=1, revoke=revoke.SerializeToString())
        request.issued_ms, request.wait_ms = self._server.replica.now_ms(), REVOKE_WAIT_MS
        return pb.AdminReply.FromString(await self._server.admin(request))
