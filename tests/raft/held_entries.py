"""Keeps a replica from applying its committed entries."""

import asyncio

from shardkv.raft.replica import Replica


def hold_next_entries(replica: Replica) -> asyncio.Future[None]:
    """Make the next committed entries wait until the returned future is done."""
    release = asyncio.get_running_loop().create_future()
    replica.applier.prepare = lambda entries: (len(entries), None if release.done() else release)
    return release
