"""Bounds what a transaction of many commands reads, in the manner of TCP's slow start.

The size of a value is unknown until it has been read, and a transaction that is full leaves its other commands
to the next one. If it had read their keys, the traffic would grow with the square of their number. So it reads
the keys of a few commands, executes those, and concludes from their sizes how many more will fit.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from math import ceil, inf

from shardkv_addons.resp.read_budget import ReadBudget
from shardkv_addons.resp.transaction import BufferedExecutor, Footprint, merge_reads

FIRST_COMMANDS = 8  # Before any size is known, a transaction reads the keys of this many commands.
GROWTH = 8  # Later values may be larger, so the window is at most this multiple of the commands that were seen.


class ReadWindow:
    """The number of commands that are likely to fit into a transaction. Consecutive transactions share it."""

    def __init__(self, max_read_bytes: int, shared_bytes: int = 0) -> None:
        """A transaction may exceed `max_read_bytes` until all commands of the process hold `shared_bytes`."""
        self._max_read_bytes, self._shared_bytes = max_read_bytes, shared_bytes
        self._commands = FIRST_COMMANDS

    def reset(self) -> None:
        """Begin again with one command, because the values have turned out far larger than expected."""
        self._commands = 1

    async def execute(
        self,
        footprints: Sequence[Footprint],
        executor: BufferedExecutor,
        execute: Callable[[slice], Awaitable[None]],
        until: float = inf,
    ) -> None:
        """Read the keys of consecutive commands, and pass their positions to `execute`, until no more fit.

        After the time `until`, no further round trip begins.
        """
        start = 0
        while start < len(footprints):
            window = slice(start, max(start + 1, self._commands))
            await executor.prefetch(merge_reads(footprints[window]))
            await execute(window)
            # The keys of the first command do not count. If all commands have them, sharing saves their reads.
            read_bytes = executor.read_bytes - executor.read_bytes_at(footprints[0].reads)
            held_by_others = max(0, ReadBudget.total_bytes - executor.read_bytes)
            max_bytes = max(self._max_read_bytes, self._shared_bytes - held_by_others)
            fullness = max(executor.fullness, read_bytes / max_bytes)
            executed = max(1, executor.command_count)
            self._commands = max(self._commands, GROWTH * executed)
            if fullness > 0:
                self._commands = min(self._commands, ceil(executed / fullness))
            if fullness >= 1 or asyncio.get_running_loop().time() >= until:
                return
            start = window.stop
