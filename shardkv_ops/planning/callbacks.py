"""The calls from the controllers' leader to the nodes and to their new replicas.

A heartbeat shows only that a node can call. A firewall, a one-way partition or another program may keep the
others from calling it. The calls are ones that every release serves.
"""

import asyncio
from collections.abc import Sequence

from shardkv.wire.calls import Code, certificate_fault
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.rpc.status import supported_level
from shardkv_ops.planning.monitor import OWN_PORT, Callee, Monitor
from shardkv_ops.planning.options import NodeOptions


async def call_back(dialer: Dialer, monitor: Monitor, callees: Sequence[Callee], options: NodeOptions) -> None:
    """Call each of them once, and record the results in `monitor`."""
    slots = asyncio.Semaphore(options.max_concurrent_polls)
    clock = asyncio.get_running_loop().time

    async def call_own_port(callee: Callee) -> int | None:
        """Returns None without a reply. A node's own port has no level, and counts as 0."""
        # The node replies with a redirect.
        result = await call_once(dialer, callee.address, "ctl.query", b"", options.call_seconds)
        if result.error is not None:
            monitor.certificate_faults[callee.node] = certificate_fault(str(result.error))
            return None
        monitor.certificate_faults.pop(callee.node, None)
        return None if result.code is Code.DENIED else 0

    async def call(callee: Callee) -> None:
        async with slots:
            began = clock()
            if callee.replica != OWN_PORT:
                level = await supported_level(dialer, callee.gid, callee.address)
            else:
                level = await call_own_port(callee)
            monitor.record_call(callee, began, level)

    await asyncio.gather(*map(call, callees))
