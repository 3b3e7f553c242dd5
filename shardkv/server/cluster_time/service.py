"""Dates a group's entries with the cluster time, and polls the clocks of its voters and of the controllers.

Every replica polls in the background, so that a new leader has the time at once, and no write needs a message.
A replica that reaches no other machine keeps the time of its last vote running. After a restart it has none,
and continues from its log's last entry. Its entries are then dated too early, but never too late.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from math import inf

from shardkv.raft import Replica
from shardkv.server.cluster_time.voted_clock import AGREEMENT_MS, Reading, VotedClock
from shardkv.server.service import CallHandler, Service
from shardkv.state.entry_time import latest_time_ms, starts_cluster_time
from shardkv.state.machine import ShardMachine
from shardkv.wire.rpc.clock_poll import CLOCK_POLL, machine_of, read_clock, reply_to_clock_poll
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.backoff import next_delay
from shardkv.wire.util.tasks import cancel

log = logging.getLogger(__name__)

# The interval between two polls grows from the first to the second, and begins again after a step of our clock.
POLL_SECONDS = (1.0, 60.0)
# Without a vote so far, the interval is at most this, and a write starts a poll after the shorter time.
UNVOTED_POLL_SECONDS = 2.0
MIN_POLL_SECONDS = 0.1
POLL_TIMEOUT_SECONDS = 2.0
# A write waits for a poll that may change the time by much, but only until the poll has taken this long.
MAX_WAIT_SECONDS = 0.25
# A recovery waits this long for another machine's clock.
MAX_VOTE_WAIT_SECONDS = 10.0
# A step of this size is such a change. All clocks may have stepped, or the machine may have been suspended.
LARGE_STEP_MS = 1000
# Another group's time is ignored if it is this far ahead of every clock, so that no caller can ruin ours.
MAX_AHEAD_MS = 60_000
# If the log is further ahead of the physical time than this, most clocks were wrong, and readers must know.
MAX_HIDDEN_LEAD_MS = 2000


class ClusterTime(Service):
    """One replica's hybrid logical clock. It dates the entries from the rise to `Feature.CLUSTER_TIME` on."""

    def __init__(
        self, replica: Replica, machine: ShardMachine, dialer: Dialer, controllers: Sequence[str]
    ) -> None:
        """`controllers` is the process's list of their addresses, which changes."""
        self._replica, self._machine, self._dialer, self._controllers = replica, machine, dialer, controllers
        self._now = asyncio.get_running_loop().time
        self._physical = VotedClock(replica.wall_ms, self._now)
        self._logical_ms = 0  # The latest time that this replica has seen in its log, or from another group.
        self._term = 0  # The last term in which it has proposed an entry.
        self._is_on = False  # Whether the entries of that term follow the rise to the feature level.
        self._poll_requested = asyncio.Event()
        self._poll_ended = asyncio.Event()  # It is clear while a poll is requested or running.
        self._poll_began_at = self._now()
        replica.spawn(self._poll_forever())

    def handlers(self) -> dict[str, CallHandler]:
        return {CLOCK_POLL: self._on_poll}

    async def _on_poll(self, payload: bytes) -> bytes:
        return reply_to_clock_poll(self._replica.wall_ms())

    # ---- The time

    def stamp_ms(self, command: bytes) -> int:  # Hot path: runs per entry.
        """The time for the entry that the leader is about to propose. `command` may be only its beginning."""
        if self._term != self._replica.term:
            self._begin_term()
        if not self._is_on:
            # The entries that follow the rise in the log may be proposed before it is applied.
            self._is_on = starts_cluster_time(command)
            if not self._is_on:
                return self._replica.wall_ms()
        physical_ms = self._physical.now_ms() if self._physical.has_voted else self._unvoted_ms()
        if physical_ms > self._logical_ms:
            self._logical_ms = physical_ms
        return self._logical_ms

    def now_ms(self) -> int:
        """The present, for readers. No applied entry is dated later, unless most clocks have been ahead."""
        if not self._physical.has_voted:
            return max(self._unvoted_ms(), self._machine.wall_ms)
        physical_ms, logged_ms = self._physical.now_ms(), self._machine.wall_ms
        return logged_ms if physical_ms < logged_ms <= physical_ms + MAX_HIDDEN_LEAD_MS else physical_ms

    def observe(self, time_ms: int) -> None:
        """Date no further entry before this time of another group's entry, on which it may depend."""
        if self._logical_ms < time_ms <= self._physical.latest_ms() + MAX_AHEAD_MS:
            self._logical_ms = time_ms

    def _begin_term(self) -> None:
        """Continue after the entries of earlier leaders, which may not be applied yet."""
        if not self._replica.is_leader:
            return  # The proposal will fail, and the log may still grow in this term.
        self._term = self._replica.term
        logged_ms = latest_time_ms(
            self._machine.level, self._machine.wall_ms, self._replica.unapplied_commands()
        )
        self._is_on = logged_ms is not None
        self._logical_ms = max(self._logical_ms, logged_ms or 0)

    def _unvoted_ms(self) -> int:
        """The time of the last entry, plus what the group's monotonic clock has counted since."""
        machine = self._machine
        if not machine.ownership.joins[0]:
            return 0  # The group's clock has begun at one machine's time, and there is no data to date yet.
        offset_ms = machine.wall_ms - machine.clock_ms if machine.wall_ms else 0
        return min(self._replica.now_ms() + offset_ms, self._replica.wall_ms())

    # ---- Polls

    @property
    def has_voted(self) -> bool:
        return self._physical.has_voted

    def is_in_doubt(self) -> bool:  # Hot path: runs per entry.
        """Whether a poll may change the time by much, so that a write should call `wait_for_poll` first."""
        physical = self._physical
        return (not physical.has_voted or physical.step_ms() > LARGE_STEP_MS) and self._machine.has_cluster_time

    async def wait_for_poll(self) -> None:
        """Start a poll unless one has just run, and wait a short time for its end."""
        has_stepped = self._physical.step_ms() > AGREEMENT_MS
        if has_stepped or self._now() - self._poll_began_at >= MIN_POLL_SECONDS:
            self._request_poll()
        seconds = self._poll_began_at + MAX_WAIT_SECONDS - self._now()
        if seconds > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._poll_ended.wait()

    async def require_vote(self) -> None:
        """Wait for a vote, for a step that must not be dated too early. In the end, our clock votes alone."""
        deadline = self._now() + MAX_VOTE_WAIT_SECONDS
        while not self._physical.has_voted and self._now() < deadline:
            self._request_poll()
            await asyncio.sleep(MIN_POLL_SECONDS)
        if not self._physical.has_voted:
            log.warning("no other machine has replied with its time, so this group uses this machine's clock")
            self._physical.vote([], self._machine.wall_ms)

    def on_tick(self) -> None:
        if self._physical.step_ms() > AGREEMENT_MS:
            self._request_poll()

    def _request_poll(self) -> None:
        if self._poll_ended.is_set():
            self._poll_ended.clear()
            self._poll_began_at = self._now()
            self._poll_requested.set()

    async def _poll_forever(self) -> None:
        seconds = POLL_SECONDS[0]
        while True:
            if self._physical.step_ms() > AGREEMENT_MS:
                seconds = POLL_SECONDS[0]  # The other clocks may be about to take the same step.
            await self._poll()
            self._poll_requested.clear()
            self._poll_ended.set()
            is_urgent = self._machine.has_cluster_time and not self._physical.has_voted
            with suppress(TimeoutError):
                async with asyncio.timeout(min(seconds, UNVOTED_POLL_SECONDS if is_urgent else inf)):
                    await self._poll_requested.wait()
            self._request_poll()
            seconds = next_delay(seconds, POLL_SECONDS)

    async def _poll(self) -> None:
        """Read the other machines' clocks, until most agree or all have had their time, and vote."""
        own = self._replica.membership.addresses.get(self._replica.id, "")
        addresses = [
            address
            for address in (*self._replica.voters(), *self._controllers)
            if machine_of(address) != machine_of(own)
        ]
        machines = 1 + len(set(map(machine_of, addresses)))
        readings: dict[str, Reading] = {}  # A machine has one vote, however many replicas it runs.
        tasks = [asyncio.create_task(self._read(address, readings)) for address in addresses]
        try:
            for task in asyncio.as_completed(tasks):
                await task
                if self._physical.is_decided(list(readings.values()), machines):
                    break
        finally:
            cancel(*tasks)
        if readings or machines == 1:
            self._physical.vote(list(readings.values()), self._machine.wall_ms)
        else:
            self._physical.abstain()

    async def _read(self, address: str, readings: dict[str, Reading]) -> None:
        sent_ms = 1000 * self._now()
        wall_ms = await read_clock(self._dialer, address, POLL_TIMEOUT_SECONDS)
        if wall_ms is not None:
            readings[machine_of(address)] = Reading(wall_ms - 1000 * self._now(), wall_ms - sent_ms)
