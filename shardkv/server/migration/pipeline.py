"""Pipelines the chunks of one copy: the next chunk is prefetched while earlier ones are being committed.

The target's leader copies a shard from the source in chunks, and commits each to its own log (`target.py`).
Applying a chunk installs it only if it starts at the cursor in the shard's replicated descriptor, which it then
advances. So a chunk that is repeated or out of order has no effect, and the pipeline may drop any chunk.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine
from typing import Any

from shardkv import shardkv_pb2 as pb
from shardkv.state.ownership import Cursor


class ChunkPipeline:
    """The chunks of one copy that are on their way: at most one from the source, and several into the log."""

    def __init__(self) -> None:
        self.commit_seconds = 0.0  # How long the latest commit took.
        # The request that was sent ahead of time, and the call that returns its reply.
        self._prefetch: tuple[pb.PullRequest, asyncio.Task[bytes | None]] | None = None
        self._in_flight = deque[tuple[Cursor, asyncio.Task[bytes]]]()  # Each chunk's end and its proposal.

    def cursor(self, installed: Cursor) -> Cursor:
        """Where the next chunk starts: after the chunks in flight, or else after the installed ones."""
        if not self._in_flight:
            return installed
        end, _ = self._in_flight[-1]
        return end

    def propose(self, end: Cursor, proposal: Coroutine[Any, Any, bytes]) -> None:
        """Start committing a chunk. Under load a commit is slow, but several at once take no longer."""
        clock = asyncio.get_running_loop().time
        task = asyncio.create_task(proposal)
        began = clock()

        def measure(_: object) -> None:
            self.commit_seconds = clock() - began

        task.add_done_callback(measure)
        self._in_flight.append((end, task))

    async def wait_installed(self, max_in_flight: int = 0) -> None:
        """Wait until at most `max_in_flight` chunks are not yet installed. Raises RaftError."""
        while len(self._in_flight) > max_in_flight:
            _, proposal = self._in_flight.popleft()
            is_installed = await proposal
            if not is_installed:
                # The chunk did not start at the descriptor's cursor, so the later chunks have no effect either.
                max_in_flight = 0

    def prefetch(self, request: pb.PullRequest, call: Coroutine[Any, Any, bytes | None]) -> None:
        """Start `call`, which sends `request`, before its reply is needed."""
        self._cancel_prefetch()
        self._prefetch = request, asyncio.create_task(call)

    async def prefetched_reply(self, request: pb.PullRequest) -> bytes | None:
        """The reply to `request` if it was prefetched, and otherwise None."""
        if self._prefetch is None:
            return None
        sent, call = self._prefetch
        # These only affect the chunk's size, and any size will do.
        request.is_busy, request.table_pages = sent.is_busy, sent.table_pages
        if sent != request:
            self._cancel_prefetch()
            return None
        self._prefetch = None
        return await call

    def _cancel_prefetch(self) -> None:
        if self._prefetch is not None:
            _, call = self._prefetch
            call.cancel()
            self._prefetch = None

    def stop(self) -> None:
        """Cancel the prefetch and the proposals in flight."""
        self._cancel_prefetch()
        for _, proposal in self._in_flight:
            proposal.cancel()
            # Retrieve the exception, or asyncio would log it. The next copy runs into the same error anyway.
            proposal.add_done_callback(lambda task: task.cancelled() or task.exception())
