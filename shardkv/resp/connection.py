"""The connection of one Redis client. It runs commands in order, singly or in batches (`pipeline.py`).

Backpressure works in both directions. The connection stops reading while commands wait for the cluster, and
stops running commands while replies wait for the client. Many clients write a whole pipeline before they read
the first reply, so in the second case it keeps reading. If both buffers are full, it rejects commands, because
waiting would deadlock.

A write with an unknown outcome may still take effect. So the commands that wait behind it are rejected, because
they could overtake it. Those behind a failed WATCH are rejected too, because they would lead to an EXEC that
checks nothing. Either rejection ends with the pipeline: redis-py puts such a connection back into its pool.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Coroutine
from typing import Any

from shardkv.client.errors import OutcomeUnknown, PermissionDenied, ShardKVError
from shardkv.resp.clerk import ProxyClerk
from shardkv.resp.dispatch import COMMANDS, work_of
from shardkv.resp.parser import Command, Parser, ProtocolError, is_watch
from shardkv.resp.pipeline import MAX_STEPS, Outcome, Run
from shardkv.resp.replies import CommandError, encode, error_reply
from shardkv.resp.session import AFTER_MULTI, Session, SessionHost
from shardkv.resp.work import Step, value_or_nil
from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.util.text import format_mib

READ_AHEAD_BYTES = 1 << 20  # The connection stops reading when so many bytes of commands wait for the cluster.
WRITE_AHEAD_BYTES = 4 << 20  # It stops running commands when so many bytes of replies wait for the client.
MAX_BUFFER_BYTES = 64 << 20  # The hard limit of each of the two buffers.
# A client that has not logged in may have this many bytes buffered.
MAX_BYTES_BEFORE_LOGIN = 64 << 10
UNREAD_REPLIES = f"ERR nothing was done: {format_mib(MAX_BUFFER_BYTES)} of replies wait to be read"
BEHIND_UNKNOWN = "UNAVAILABLE nothing was done: the outcome of an earlier write in this pipeline is unknown"
BEHIND_FAILED_WATCH = "UNAVAILABLE nothing was done: an earlier WATCH in this pipeline has failed"
# A failed WATCH takes at least this long, so that the rest of its pipeline arrives before its error is sent.
# That leaves time for TCP to retransmit a segment, which Linux does after 0.2 s at the earliest.
FAILED_WATCH_SECONDS = 0.5
# These words of an HTTP request abort the connection. Otherwise a web page could make a browser send commands
# to a proxy on the browser's machine.
HTTP_WORDS = (b"POST", b"HOST:")


class Connection(asyncio.Protocol):
    """The asyncio protocol of one client: it parses commands, runs them, and writes their replies."""

    def __init__(self, proxy: SessionHost, inbound: Inbound, number: int) -> None:
        self._inbound, self._statistics = inbound, proxy.statistics
        self._session = Session(proxy, number, inbound)
        self._loop = asyncio.get_running_loop()
        self._transport: Any = None
        self._parser = Parser()
        self._input: deque[bytes] = deque()  # It is parsed on demand, because parsed commands take more memory.
        self._input_bytes = 0
        self._commands: deque[Command] = deque()
        self._parsed_bytes = 0  # An upper bound on the bytes in `_commands` and in the parser.
        self._running_bytes = 0  # An estimate of the bytes of the commands that have started.
        self._rejection: str | None = None  # The error for the rest of the current pipeline.
        self._protocol_error: ProtocolError | None = None  # It is reported after the commands before it.
        self._run: Run | None = None
        self._replies: list[bytes] = []
        self._unwritten = bytearray()  # The rest of a large reply, and the replies behind it.
        # At most one of these two is in flight.
        self._step: Step | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_reading, self._is_client_slow = True, False
        self._has_ended = self._is_closed = False

    # ---- Transport callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = self._inbound.transport = transport
        self._transport.set_write_buffer_limits(WRITE_AHEAD_BYTES)
        self._statistics.connected_clients += 1
        self._statistics.connections += 1

    def data_received(self, data: bytes) -> None:
        if not self._has_ended:
            self._inbound.touched = True
            self._input.append(data)
            self._input_bytes += len(data)
            self._advance()

    def eof_received(self) -> bool:
        """A client like `nc` sends its commands, closes its side, and still reads the replies."""
        self._has_ended = True
        self._loop.call_soon(self._advance)
        return self._transport.get_extra_info("ssl_object") is None

    def pause_writing(self) -> None:
        self._is_client_slow = True

    def resume_writing(self) -> None:
        self._is_client_slow = False
        self._loop.call_soon(self._advance)

    def connection_lost(self, error: Exception | None) -> None:
        self._is_closed = True  # This abandons the operations that were not sent yet.
        if self._task is not None:
            self._task.cancel()
        self._input.clear()
        self._commands.clear()
        self._unwritten.clear()
        self._statistics.connected_clients -= 1
        self._session.log_out()
        self._inbound.on_closed()

    # ---- The main loop

    def _advance(self) -> None:  # Hot path: runs per command.
        """Send the replies that are ready, start the next commands, and apply backpressure."""
        if self._is_closed or self._transport.is_closing():
            return
        self._flush()
        self._update_sizes()
        self._parse()
        while (self._commands or self._run) and self._may_start():
            self._start_next()
        if self._rejection is not None and self._has_pipeline_ended():
            self._rejection = None
        if self._input and self._may_start():
            self._loop.call_soon(self._advance)  # Other connections get a turn first.
        self._flush()
        if self._is_idle() and self._is_finished() and not self._unwritten:
            self._close()
        else:
            self._limit_input()

    def _is_idle(self) -> bool:
        return self._step is None and self._task is None

    def _may_start(self) -> bool:
        is_waiting = self._is_client_slow and self._input_bytes <= MAX_BUFFER_BYTES
        return self._is_idle() and not is_waiting and not self._session.is_over

    def _is_finished(self) -> bool:
        return self._session.is_over or (self._has_ended and not self._has_waiting_commands())

    def _has_waiting_commands(self) -> bool:
        return bool(self._input or self._commands or self._run)

    def _has_pipeline_ended(self) -> bool:
        """RESP does not mark the end of a pipeline. But a client can know of no error that was not sent yet."""
        return self._is_idle() and not self._has_waiting_commands() and not self._parser.is_inside_command

    def _update_sizes(self) -> None:  # Hot path: runs per command.
        """Track the memory of parsed commands without measuring each of them."""
        if not self._commands:
            unfinished = self._parser.held_bytes
            self._running_bytes = max(self._running_bytes, self._parsed_bytes - unfinished)
            self._parsed_bytes = unfinished
        if self._run is None and self._is_idle():
            self._running_bytes = 0

    def _parse(self) -> None:
        """Parse enough for one batch, but only a bounded number of bytes ahead."""
        while self._input and len(self._commands) < MAX_STEPS:
            if self._commands and self._parsed_bytes > READ_AHEAD_BYTES:
                return
            data = self._input.popleft()
            self._parsed_bytes += len(data)
            self._input_bytes -= len(data)
            try:
                self._commands += self._parser.feed(data)
            except ProtocolError as error:
                self._commands += error.commands
                self._protocol_error, self._has_ended = error, True
                self._input.clear()
                self._input_bytes = 0

    def _flush(self) -> None:
        """Write a large reply in slices. A TLS transport would pass it on to a buffer of unreported size."""
        if self._replies and not self._transport.is_closing():
            data, self._replies = b"".join(self._replies), []
            if self._unwritten or len(data) > WRITE_AHEAD_BYTES:
                self._unwritten += data
            else:
                self._transport.write(data)
        while self._unwritten and not self._is_client_slow and not self._transport.is_closing():
            self._transport.write(self._unwritten[:WRITE_AHEAD_BYTES])
            del self._unwritten[:WRITE_AHEAD_BYTES]

    def _unsent_bytes(self) -> int:
        transport_bytes: int = self._transport.get_write_buffer_size()
        return transport_bytes + len(self._unwritten)

    def _limit_input(self) -> None:
        """Pause or resume reading, and report the memory of this connection to the acceptor."""
        session = self._session
        if session.clerk is None:
            has_room = self._input_bytes + self._parser.held_bytes <= MAX_BYTES_BEFORE_LOGIN
            if not has_room and self._is_idle():
                self._spawn(self._enter_or_abort())
        else:
            has_room = self._input_bytes <= (MAX_BUFFER_BYTES if self._is_client_slow else READ_AHEAD_BYTES)
        if has_room != self._is_reading and not self._has_ended:
            self._is_reading = has_room
            self._transport.resume_reading() if has_room else self._transport.pause_reading()
        self._update_sizes()
        commands = self._input_bytes + self._parsed_bytes + self._running_bytes
        self._inbound.set_buffered_bytes(commands + session.held_bytes + self._unsent_bytes())

    async def _enter_or_abort(self) -> None:
        """Admit a client that has sent much data without logging in, or abort if the cluster needs a login."""
        await self._session.try_anonymous()
        if self._session.clerk is None:
            self._transport.abort()

    def _close(self) -> None:
        if self._protocol_error is not None and not self._session.is_over:
            self._reply(CommandError(f"ERR Protocol error: {self._protocol_error}"))
            self._flush()
        if self._session.clerk is None and self._session.has_failed_login:
            self._inbound.owes_proof = True  # The next connection from that address waits for its turn.
        self._inbound.set_buffered_bytes(self._transport.get_write_buffer_size())
        self._transport.close()

    # ---- Running commands

    def _start_next(self) -> None:  # Hot path: runs per command.
        rejection = self._rejection
        if self._is_client_slow and self._unsent_bytes() > MAX_BUFFER_BYTES:
            rejection = UNREAD_REPLIES
        if self._run is not None:
            if rejection:
                for _ in self._run.steps:
                    self._reply(CommandError(rejection))
                self._run = None
            else:
                self._spawn(self._continue(self._run))
            return
        session = self._session
        if session.clerk is not None and session.clerk.is_rejected:
            session.log_out()
        name = self._commands[0][0].upper()
        if name in HTTP_WORDS:
            self._commands.clear()
            self._transport.abort()
        elif rejection and (name in COMMANDS or session.queue is not None) and name not in AFTER_MULTI:
            self._commands.popleft()
            if session.queue is not None:
                session.queue.fail()
            self._reply(CommandError(rejection))
        elif session.queue is not None and name not in AFTER_MULTI:
            try:
                self._reply(session.queue.add(self._commands.popleft(), session.prefix))
            except (CommandError, ShardKVError) as error:
                self._reply(error)
        elif session.clerk is None or not (steps := self._take_steps(session.clerk)):
            self._spawn(self._do(self._commands.popleft()))
        elif len(steps) > 1 or steps[0][1] in session.clerk.contended:
            on_read = session.watched.on_result if session.watched.states else None
            self._run = Run(session.clerk, steps, on_read)
        else:
            self._step = steps[0]
            try:
                session.clerk.begin(steps[0], self)
            except ShardKVError as error:
                self.set_exception(error)

    def _take_steps(self, clerk: ProxyClerk) -> list[Step]:  # Hot path: runs per command.
        """Take the next commands, as long as they are all single reads or all single writes."""
        commands, prefix, steps = self._commands, self._session.prefix, list[Step]()
        watched = self._session.watched
        while commands and len(steps) < MAX_STEPS:
            try:
                work = work_of(commands[0], prefix)
                if type(work) is not tuple or (steps and work[3] != steps[0][3]):
                    break
                if watched.states and watched.needs_transaction(work):
                    break
                clerk.check(work)
            except (CommandError, ShardKVError):
                break  # The session runs this command, and reports the error if there is one.
            steps.append(work)
            commands.popleft()
        return steps

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = self._loop.create_task(work)
        self._task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if task.cancelled() or task.exception() is not None:
            self._transport.abort()
        if not task.cancelled():
            task.result()  # The loop logs an unexpected error.
            self._advance()

    async def _do(self, command: Command) -> None:
        session, began_at = self._session, self._loop.time()
        try:
            reply = await session.do(command)
        except (CommandError, ShardKVError) as error:
            # As in Redis, a WATCH without keys or inside MULTI is only a mistake, and protects nothing.
            if is_watch(command) and len(command) > 1 and session.queue is None and self._rejection is None:
                self._rejection = BEHIND_FAILED_WATCH
                await asyncio.sleep(began_at + FAILED_WATCH_SECONDS - self._loop.time())
            self._reply(error)
            return
        if self._rejection is not None and session.queue is not None:
            session.queue.fail()  # This was a MULTI, whose other commands may arrive after the rejection ends.
        if isinstance(reply, list) and command[0].upper() == b"MGET":
            self._statistics.misses += reply.count(None)
            self._statistics.hits += len(reply) - reply.count(None)
        self._reply(reply)

    async def _continue(self, run: Run) -> None:
        steps = run.steps[:]
        for step, outcome in zip(steps, await run.advance(), strict=False):
            self._reply_to(step, outcome)
        if not run.steps:
            self._run = None

    # ---- The waiter of a single operation (`client/operations.py::Waiter`)

    def done(self) -> bool:
        return self._is_closed

    def set_result(self, result: tuple[int, bytes], /) -> None:  # Hot path: runs per command.
        assert self._step is not None
        watched = self._session.watched
        if watched.states:
            watched.on_result(self._step, *result)
        self._end_step(self._step, self._step[4](*result))

    def set_exception(self, exception: Exception, /) -> None:
        assert self._step is not None
        self._end_step(self._step, exception)

    def _end_step(self, step: Step, outcome: Outcome) -> None:
        self._step = None
        self._reply_to(step, outcome)
        self._loop.call_soon(self._advance)

    # ---- Replies

    def _reply_to(self, step: Step, outcome: Outcome) -> None:  # Hot path: runs per command.
        if step[4] is value_or_nil:
            self._statistics.hits += type(outcome) is bytes
            self._statistics.misses += outcome is None
        self._reply(outcome)

    def _reply(self, outcome: Outcome) -> None:  # Hot path: runs per command.
        if isinstance(outcome, CommandError):
            outcome = outcome.reply
        elif isinstance(outcome, Exception):
            assert isinstance(outcome, ShardKVError)
            if isinstance(outcome, OutcomeUnknown):
                self._rejection = BEHIND_UNKNOWN
            if isinstance(outcome, PermissionDenied):
                self._session.on_denied(str(outcome))
            outcome = error_reply(outcome, self._session.has_login)
        self._statistics.commands += 1
        self._replies.append(encode(outcome, self._session.version))
