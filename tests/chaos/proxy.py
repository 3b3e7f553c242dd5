"""A TCP proxy in front of every process of a real cluster, which injects network partitions.

Processes reach each other only through the proxies' addresses. A connection is identified by the process at its
other end (`socket_owner.py`). So a partition can separate two processes, in both directions or in one, as a
firewall or a broken switch would. Blocked bytes wait unread and neither end is notified, as in a network that
drops everything.
"""

import asyncio

from tests.chaos.socket_owner import OwnerLookup

CHUNK = 1 << 16


class Partitions:
    """Pairs (from, to) of process names between which all bytes are held back."""

    def __init__(self) -> None:
        self._pairs: dict[tuple[str, str], int] = {}  # This counts the overlapping partitions of each pair.
        self._changed = asyncio.Condition()

    async def cut(self, pairs: set[tuple[str, str]], seconds: float) -> None:
        """Partition these pairs for a while. Partitions may overlap."""
        for pair in pairs:
            self._pairs[pair] = self._pairs.get(pair, 0) + 1
        try:
            await asyncio.sleep(seconds)
        finally:
            for pair in pairs:
                self._pairs[pair] -= 1
            async with self._changed:
                self._changed.notify_all()

    async def passes(self, source: str, target: str) -> None:
        """Wait until bytes may pass from `source` to `target`."""
        while self._pairs.get((source, target), 0):
            async with self._changed:
                await self._changed.wait()


class Proxy:
    """Listens at a process's address, and connects its callers to it."""

    def __init__(self, name: str, listen: str, forward: str, cuts: Partitions, who: OwnerLookup) -> None:
        self._name, self._listen, self._forward = name, listen, forward
        self._cuts, self._who = cuts, who
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()

    async def open(self) -> None:
        host, _, port = self._listen.rpartition(":")
        self._server = await asyncio.start_server(self._accepted, host, int(port), limit=CHUNK)

    @property
    def port(self) -> int:
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """End all connections. Bytes that a process has not read yet are lost, because it may never read
        again.
        """
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        try:
            source = await self._who.owner_of(
                writer.get_extra_info("peername")[1], writer.get_extra_info("sockname")[1]
            )
            await self._cuts.passes(source, self._name)
            host, _, port = self._forward.rpartition(":")
            try:
                onward, back = await asyncio.open_connection(host, int(port), limit=CHUNK)
            except OSError:
                return  # The process is down, so the caller's connection ends, as it would without a proxy.
            self._writers.add(back)
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._pump(reader, back, source, self._name))
                    group.create_task(self._pump(onward, writer, self._name, source))
            except* OSError, EOFError:
                pass  # One end is gone, which ends the connection.
            finally:
                back.close()
                self._writers.discard(back)
        finally:
            writer.close()
            self._writers.discard(writer)

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str, target: str
    ) -> None:
        while data := await reader.read(CHUNK):
            await self._cuts.passes(source, target)
            writer.write(data)
            await writer.drain()
        raise EOFError
