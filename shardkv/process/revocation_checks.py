"""The preflight check of a revocation (`preflight.py`): every process must be able to enforce it, and it must
not cut off a replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial

from shardkv.observe.overview import STATUS_TIMEOUT_SECONDS
from shardkv.raft.replica import all_addresses
from shardkv.shardctrler.access.accounts import FORCE_ADVICE
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.nodes_pb2 import Node
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import WITHOUT_SIZES, Dialer, Rejection
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS, fetch_status
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.upgrades import UPGRADE_FIRST


async def check_revocation(
    server: ControllerServer,
    dialer: Dialer,
    revoked: Collection[bytes],
    force: bool,
    allows_silent: bool = False,
) -> None:
    """Raise AdminRejection if a process is too old to check certificates. Unless `force` is set, also raise it
    if a replica uses one of the `revoked` certificates, or if a process does not reply. `allows_silent` waives
    only the last of these.
    """
    machine = server.machine
    controllers = set(all_addresses(server.replica))
    nodes = [each for each in server.nodes.node_list().nodes if each.node.state != Node.REMOVED]
    supervisors = {each.node.address for each in nodes}
    assigned = [replica for each in nodes for replica in each.replicas if replica.state in RUNNING]
    # Departed groups, new replicas and dead nodes may be gone for good, so they count only if they reply.
    needed = controllers | {address for group in machine.config.groups.values() for address in group.addresses}
    needed |= {each.node.address for each in nodes if each.node.state != Node.DEAD}
    others = {address for group in machine.known_groups.values() for address in group.addresses}
    others |= supervisors | {replica.address for replica in assigned}
    statuses: dict[str, ReplicaStatus | None] = {}
    rejections: dict[str, Rejection] = {}
    needs_replies = not (force or allows_silent)
    # A process that is merely late must not cause a rejection.
    timeout = INTERACTIVE_TIMEOUT_SECONDS if needs_replies else STATUS_TIMEOUT_SECONDS
    fetch = partial(fetch_status, dialer, timeout=timeout)

    async def poll(address: str) -> None:
        kind = "ctl" if address in controllers else "node" if address in supervisors else "kv"
        payload = WITHOUT_SIZES if kind == "kv" else b""
        statuses[address] = await fetch(address, f"{kind}.status", payload=payload, rejections=rejections)
        if kind == "node" and address in rejections:  # A supervisor of release 0.7 can only redirect.
            redirects: dict[str, str] = {}
            await fetch(address, "ctl.status", redirects=redirects)
            statuses[address] = ReplicaStatus() if redirects else None

    await asyncio.gather(*map(poll, needed | others))
    members = {address for each in statuses.values() if each for _, address in each.members.everyone()}
    await asyncio.gather(*map(poll, members - {"", *statuses}))  # The map lacks the learners.
    replies = {address: status for address, status in sorted(statuses.items()) if status}
    for address, status in replies.items():
        if status.revoked_certificates is None:
            reason = f"{address} runs a version that does not check revocations: {UPGRADE_FIRST}"
            raise AdminRejection(RejectionCode.BAD_REQUEST, reason)
    if force:
        return
    remedy = "decommission its node with --wait, which needs three other nodes" if nodes else "replace it"
    for address, status in replies.items():
        if address not in supervisors and bytes.fromhex(status.certificates.id) in revoked:
            reason = f"the replica at {address} would be locked out: give it a new certificate, or {remedy}"
            raise AdminRejection(RejectionCode.UNSAFE, f"{reason}{FORCE_ADVICE}")
    silent = needed - replies.keys()
    if silent and needs_replies:
        reason = (
            f"{min(silent)} does not reply, so it may be too old or use the certificate: "
            "start it, unless you want to lock it out"
        )
        raise AdminRejection(RejectionCode.UNSAFE, f"{reason}{FORCE_ADVICE}")
