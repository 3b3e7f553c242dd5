"""The file `recovered-members`, which shows a node what a replica's Raft log says about recoveries.

A node does not read its replicas' logs, but it must know which replicas `shardkv recover` has abandoned
(`node/abandonment.py`). So a replica whose membership lists any keeps a copy of that membership in a
checksummed file (`wire/util/checked_file.py`). The command writes the first copy, and the replica all
later ones.

The file is written after the log, so it may lag, but never names a replica that was not abandoned.
"""

import asyncio
import logging
from contextlib import suppress

from shardkv.raft import Directory, Membership, Replica
from shardkv.wire.util.checked_file import pack_file, unpack_file
from shardkv_ops.planning.options import REINSTATED
from shardkv_ops.process.file_names import ABANDONED, RECOVERED_MEMBERS

log = logging.getLogger("shardkv.process.directory.recovered_members")

MAGIC = b"SKVRECOV"
VERSION = 1
RETRY_SECONDS = 2.0  # The delay before a failed write of the file is retried.


def decode(data: bytes) -> Membership:
    """Raises ValueError."""
    return Membership.decode(unpack_file(MAGIC, VERSION, data))


async def store(directory: Directory, membership: Membership) -> None:
    """Write the file, unless it has this membership already. Raises OSError."""
    contents = pack_file(MAGIC, VERSION, membership.encode())
    with suppress(OSError):  # A file that cannot be read is replaced.
        if RECOVERED_MEMBERS in directory.names() and directory.read(RECOVERED_MEMBERS) == contents:
            return
    await directory.replace(RECOVERED_MEMBERS, contents)


async def record_recovery(directory: Directory, membership: Membership) -> None:
    """Let the node give notices before its recovered replica has started, and drop those that the recovery
    overrides. Raises OSError.
    """
    await store(directory, membership)
    await directory.remove([name for name in (ABANDONED, REINSTATED) if name in directory.names()])


def follow_membership(replica: Replica, directory: Directory) -> None:
    """Keep the file up to date for as long as the replica runs."""
    seen: Membership | None = None
    is_writing = False

    async def write() -> None:
        nonlocal is_writing
        stored = None
        has_warned = False
        while seen is not None and seen is not stored:
            storing = seen
            try:
                await store(directory, storing)
                stored = storing
            except OSError as error:
                if not has_warned:
                    log.warning("cannot store the file %r, will retry: %s", RECOVERED_MEMBERS, error)
                has_warned = True
                await asyncio.sleep(RETRY_SECONDS)
        is_writing = False

    def check() -> None:
        nonlocal seen, is_writing
        membership = replica.membership
        if membership.abandoned and membership is not seen and not replica.is_stopped:
            seen = membership
            if not is_writing:
                is_writing = True
                replica.spawn(write())

    check()
    replica.on_membership_change.append(check)
