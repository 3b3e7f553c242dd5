"""Refuses to start a replica beside a member of a release from which there is no rolling upgrade.

Such a member would keep the group below its minimum feature level, so that the group would accept no
writes as soon as this replica led it (`shardctrler/upgrades/feature_levels.py`). The check precedes any change
of the data directory, so the earlier release can be started on it again.
"""

import asyncio
import re
from contextlib import suppress
from random import Random

from shardkv.raft import Directory
from shardkv.shardctrler import features as controller_features
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import WITHOUT_SIZES, HandshakeFailed, Unreachable
from shardkv.wire.kv import features
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import FoundingId
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import request_status
from shardkv.wire.security.auth import NodeLogin
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import TlsFiles
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.process.directory.identity import CannotStart, read_identity
from shardkv_ops.process.options import CONTROLLER_GROUP, ProcessOptions

PREVIOUS_RELEASE = (0, 18)
TIMEOUT_SECONDS = 1.0  # A member on a dead machine delays the start by this much.


async def check_member_versions(
    directory: Directory, options: ProcessOptions, certificates: TlsFiles | None, secrets: Secrets
) -> None:
    """Raise CannotStart if another member replies with a release before the previous one."""
    found = read_identity(directory, str(options.data.absolute()))
    min_level = controller_features.MIN_LEVEL if options.gid == CONTROLLER_GROUP else features.MIN_LEVEL
    if found is not None and found.level > min_level:
        return  # No earlier release can be a member at this level.
    login = NodeLogin(options.member, secrets)
    dialer = TcpDialer(options.cluster, certificates, login, FoundingId(options.founding))
    try:
        members = await _find_members(dialer, options)
        await _check_members(dialer, options.gid, min_level, sorted(set(members) - {options.address}))
    finally:
        await dialer.close()


async def _find_members(dialer: Dialer, options: ProcessOptions) -> tuple[str, ...]:
    """The members, as far as they are known without the log. The options of a later member name none."""
    if options.addresses:
        return tuple(options.addresses.values())
    if options.gid == CONTROLLER_GROUP:
        return tuple(options.controllers)
    with suppress(AccessDenied, BadQuery, ControllerUnavailable):
        config = await ControllerClient(options.controllers, dialer, Random()).query(None, TIMEOUT_SECONDS)
        if options.gid in config.groups:
            return config.groups[options.gid].addresses
    return ()


async def _check_members(dialer: Dialer, gid: int, min_level: int, addresses: list[str]) -> None:
    statuses = await asyncio.gather(*(_status_at(dialer, gid, address) for address in addresses))
    previous = ".".join(map(str, PREVIOUS_RELEASE))
    for address, status in zip(addresses, statuses, strict=True):
        # A release need not add a level, and a source tree may report another version.
        if status is not None and (
            status.knows_level < min_level or _release(status.version) < PREVIOUS_RELEASE
        ):
            raise CannotStart(
                f"the replica at {address} runs a version before {previous}, from which there is no rolling "
                f"upgrade. This replica's data is unchanged. Upgrade all servers to {previous} first, or stop "
                "all of them before you start this version"
            )


def _release(version: str) -> tuple[int, ...]:
    """The major and the minor number. They are missing, and so lower than any, if a status has no version."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


async def _status_at(dialer: Dialer, gid: int, address: str) -> ReplicaStatus | None:
    """The status of the member, or None if it sends none. One that is starting is not waited for."""
    method, payload = ("kv.status", WITHOUT_SIZES) if gid else ("ctl.status", b"")
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return await request_status(dialer, address, method, TIMEOUT_SECONDS, payload)
    except TimeoutError, Unreachable, HandshakeFailed, ValueError:
        return None
