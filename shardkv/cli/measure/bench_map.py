"""Records when the shard map changes during a run of `bench`.

The clerks of the load learn of a change only if it concerns them, so the command has a long poll of its own. It
runs on the background event loop, where unreachable controllers delay neither the load nor its output.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager

from shardkv.admin.session import Session
from shardkv.benchmark.results import INTERVAL_SECONDS, SeenConfig
from shardkv.cli.shared.session import in_session
from shardkv.client._sync.driver import background_loop
from shardkv.client.core.runtime.waiting import LoopCall
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerUnavailable

POLL_SECONDS = 1.0  # Each poll waits this long for a change, so a silent controller is soon replaced.


@contextmanager
def following_map(configs: list[SeenConfig]) -> Iterator[None]:
    """Append each configuration that follows the last one of `configs`, until the block ends."""

    async def follow(session: Session) -> None:
        while True:
            try:
                changes = await session.controller.changes(configs[-1].num, POLL_SECONDS, POLL_SECONDS)
            except AccessDenied, BadQuery, ControllerUnavailable:
                await asyncio.sleep(INTERVAL_SECONDS)
            else:
                configs.extend(SeenConfig(time.time(), change.num) for change in changes)

    following = LoopCall(background_loop(), lambda: in_session(None, follow)).start()
    try:
        yield
    finally:
        following.cancel()
