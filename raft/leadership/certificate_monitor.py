"""Tells a replica when clients cannot connect to it, so that it avoids leading (`protocol/fitness.py`).

Raft would not notice that. TLS checks a certificate only in the handshake, so the connections between replicas
can outlast it.

The certificates of a cluster often expire together, as when their CA does. The leaders must then stay, because
running clients could not connect to their successors. But the replicas' clocks differ a little, and reports
take time. So a replica reports itself as closed to clients somewhat early, and gives way only at the expiry.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

from shardkv.raft.monitoring.disk_monitor import SPACE_POLL_SECONDS
from shardkv.raft.node import Node
from shardkv.raft.replica import Replica
from shardkv.wire.security.tls import POLL_SECONDS as RELOAD_SECONDS

log = logging.getLogger(__name__)


async def monitor_certificate(replica: Replica, seconds_left: Callable[[], float]) -> None:
    """Run until the replica stops. `seconds_left` returns for how much longer clients can connect."""
    node = replica.node
    while not node.stopped:
        seconds = seconds_left()
        # A certificate that ends before the process next looks for a renewal is as good as expired.
        _set_closed(node, seconds <= RELOAD_SECONDS)
        if seconds <= 0:
            node.give_way_if_unfit()
        await asyncio.sleep(SPACE_POLL_SECONDS)


def _set_closed(node: Node, is_closed: bool) -> None:
    core = node.core
    if is_closed == core.health.closed_to_clients:
        return
    core.report_health(replace(core.health, closed_to_clients=is_closed))
    if is_closed:
        log.warning(
            "replica %d leads only if no other can: its TLS files are invalid, or are about to expire", core.id
        )
    else:
        log.info("replica %d may lead again: its TLS files are valid", core.id)
