"""Handles low disk space at a group's replica: trims the change log, compacts tombstones away, and detects a
quorum of full disks.

`raft/protocol/space.py` defines the levels LOW and FULL.
"""

import asyncio
import logging
from collections.abc import Mapping, Set
from contextlib import suppress
from math import inf

from shardkv.raft import (
    FULL_RESERVE_DIVISOR,
    SPACE_POLL_SECONDS,
    OutcomeUnknown,
    RaftError,
    Replica,
    Space,
    has_quorum,
)
from shardkv.raft.monitoring.disk_monitor import MAX_FILL_BYTES_PER_SECOND, MAX_SPACE_POLL_SECONDS
from shardkv.state import commands, layout
from shardkv.state.change_log import MINUTE_MS
from shardkv.state.machine import ShardMachine
from shardkv.storage.engine import Engine, Range
from shardkv.wire.calls import WITHOUT_SIZES, Unreachable
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import request_status
from shardkv.wire.status import ReplicaStatus

log = logging.getLogger(__name__)

TIMEOUT_SECONDS = 1.0  # The timeout of a status request to another replica of the group.
# The engine's keys from the start of the change log to the end of the clients' data.
CHANGES_AND_DATA = layout.change_key(0), layout.data_range(b"", b"")[1]
TRIM_SECONDS = 4 * SPACE_POLL_SECONDS  # The shortest interval between two polls, and between two trims.
# A disk is short of space when less than this multiple of its reserve is free. The compaction after a trim
# needs the margin, because it writes its output before it deletes its input.
TRIM_RESERVES = 2
DOWN_SECONDS = 60.0  # A voter that is unreachable for longer is not just restarting.


class ChangeLogTrimmer:
    """Gives up the oldest retained changes at the leader, so that they do not make the group reject writes.

    Free space differs between replicas, so the leader decides, and logs each trim. It halves the log while
    every quorum needs a voter that is short of space. One full disk thus costs no changes, unless another voter
    stays down. Raft's replies report a disk only once it is LOW, which is too late, so the leader polls the
    statuses. It does so while the group is idle too, because other groups may share its disks.

    The log ages only when an entry is applied, so this is also the `timekeeper.Timer` that logs a no-op each
    minute in an idle group.
    """

    def __init__(self, replica: Replica, machine: ShardMachine, dialer: Dialer) -> None:
        self._replica, self._machine, self._dialer = replica, machine, dialer
        self._is_running = False

    def on_state_change(self) -> None:  # Hot path: runs several times per frame, if the log has rows.
        if not self._is_running and self._replica.is_leader:
            self._is_running = True
            self._replica.spawn(self._run())

    def wait_seconds(self) -> float:
        change_log = self._machine.change_log
        if not change_log.size_bytes:
            return inf
        return (change_log.state.minute_ms + MINUTE_MS - self._replica.now_ms()) / 1000

    async def log_time(self) -> None:
        await self._replica.propose(commands.learn([]))

    async def _run(self) -> None:
        replica, machine = self._replica, self._machine
        down_since: dict[int, float] = {}  # When each unreachable voter was first found so.
        try:
            while replica.is_leader and machine.change_log.size_bytes:
                statuses = await _poll_followers(replica, self._dialer)
                statuses[str(replica.id)] = replica.disk_space.status
                now = asyncio.get_running_loop().time()
                unreachable = [int(node) for node, status in statuses.items() if status is None]
                down_since = {node: down_since.get(node, now) for node in unreachable}
                down = {node for node, since in down_since.items() if now - since >= DOWN_SECONDS}
                margins = {int(node): _margin_bytes(status) for node, status in statuses.items()}
                if self._has_enough_space(margins, down):
                    seconds_until_short = min(margins.values()) / MAX_FILL_BYTES_PER_SECOND
                    await asyncio.sleep(max(min(seconds_until_short, MAX_SPACE_POLL_SECONDS), TRIM_SECONDS))
                else:
                    await self._trim_and_wait()
        finally:
            self._is_running = False

    def _has_enough_space(self, margins: Mapping[int, float], down: Set[int]) -> bool:
        """Whether the group can keep its retained changes. `margins` has the spare bytes of each voter."""
        if not self._replica.has_space:
            return False
        if min(margins.values()) >= 0:
            return True  # No disk is short of space, so a trim would not help even if voters are down.
        can_write = {node: margin >= 0 and node not in down for node, margin in margins.items()}
        return has_quorum(self._replica.membership, can_write)

    async def _trim_and_wait(self) -> None:
        size = self._machine.change_log.size_bytes
        with suppress(RaftError):
            await self._replica.propose(commands.trim_changes(size // 2))
            log.warning("disk space is short: trimming the oldest of %d bytes of retained changes", size)
        # The compaction takes a while. Trim again sooner only if writes are being rejected.
        await asyncio.sleep(MAX_SPACE_POLL_SECONDS if self._replica.has_space else TRIM_SECONDS)


class SpaceReclaimer:
    """Compacts the ranges of deleted keys, to free their space, while this replica's disk is LOW or FULL."""

    def __init__(self, replica: Replica, engine: Engine) -> None:
        self._replica, self._engine = replica, engine
        self._is_running = False
        self._postponed: set[Range] = set()  # The ranges whose compaction did not fit on the disk.
        self._postponed_free_bytes = 0  # The free bytes when a range was last postponed.

    def start(self) -> None:
        """Call this regularly while the disk is low on space."""
        if self._replica.is_disk_full:
            # A FULL replica accepts neither entries nor snapshots, so nothing else would free this space.
            self._engine.discard_arrived()
        if not self._is_running:
            self._is_running = True
            self._replica.spawn(self._run())

    async def _run(self) -> None:
        replica = self._replica
        clock = asyncio.get_running_loop().time
        pending: list[Range] = []  # A stack: new deletes do not wait for a long pass over older ones.
        try:
            while not replica.is_stopped:
                is_low = replica.disk_space.level is not Space.ENOUGH
                new = self._engine.take_deleted(*CHANGES_AND_DATA) if is_low else []
                # A postponed range may fit after further deletes, or once the free space has doubled.
                if is_low and (new or replica.disk_space.free_bytes > 2 * self._postponed_free_bytes):
                    pending = sorted(self._postponed) + pending
                    self._postponed = set()
                older = [step for step in pending if step not in new]
                pending = older + new[::-1]  # The first of the new ranges is on top.
                if not pending:
                    return
                step = pending.pop()
                began = clock()
                free_bytes = replica.disk_space.free_bytes
                # The compaction must leave some space for the log.
                if not await self._engine.free_space(step, free_bytes - free_bytes // FULL_RESERVE_DIVISOR):
                    if not self._postponed:
                        log.warning("cannot compact deleted keys with %d free bytes: delete more", free_bytes)
                    self._postponed.add(step)
                    self._postponed_free_bytes = free_bytes
                # Leave half of the disk's time to clients, and let the next step see the new free space.
                await asyncio.sleep(max(clock() - began, SPACE_POLL_SECONDS))
        finally:
            self._is_running = False


class FullQuorumDetector:
    """Detects at the leader that FULL followers leave no quorum, so that no entry can commit.

    Raft's replies say only that a follower is low on space. While one does, the leader polls their statuses.
    """

    def __init__(self, replica: Replica, dialer: Dialer) -> None:
        self._replica, self._dialer = replica, dialer
        self._is_polling = False
        self.blocks_commits = False

    def blocks_every_entry(self) -> bool:
        """Like `blocks_commits`, but also true for a full sole voter, which no other leader can replace."""
        is_alone = len(self._replica.members.voters) == 1
        return self.blocks_commits or (is_alone and not self._replica.disk_space.has_room_for(0))

    def on_state_change(self) -> None:  # Hot path: runs several times per frame.
        if not self._is_polling and self._replica.has_low_follower:
            self._is_polling = True
            self._replica.spawn(self._poll())

    async def _poll(self) -> None:
        replica = self._replica
        try:
            while replica.has_low_follower:
                members = replica.members
                statuses = await _poll_followers(replica, self._dialer)
                if not replica.has_low_follower:
                    return  # The other statuses have become outdated while the poll waited for a silent voter.
                spaces = {node: None if status is None else status.space for node, status in statuses.items()}
                # During joint consensus, a commit needs a majority of the old voters and of the new ones.
                is_blocked = any(_is_blocked(voters, spaces) for voters in (members.voters, members.outgoing))
                if is_blocked and not self.blocks_commits:
                    # Fail the pending writes. A client sends nothing more while its frames await replies, so it
                    # would otherwise never see the cause.
                    replica.fail_pending(OutcomeUnknown("the disks of too many replicas are full"))
                self.blocks_commits = is_blocked
                await asyncio.sleep(SPACE_POLL_SECONDS)
        finally:
            self._is_polling = self.blocks_commits = False


async def _poll_followers(replica: Replica, dialer: Dialer) -> dict[str, ReplicaStatus | None]:
    """The status of each other voter, by its number. It is None if the voter is unreachable."""

    async def request(address: str) -> ReplicaStatus | None:
        try:
            return await request_status(dialer, address, "kv.status", TIMEOUT_SECONDS, WITHOUT_SIZES)
        except Unreachable:
            return None
        except ValueError:
            return ReplicaStatus()  # It runs, and so may accept entries.

    others = replica.members.voters | replica.members.outgoing
    others.pop(str(replica.id), None)
    statuses = await asyncio.gather(*map(request, others.values()))
    return dict(zip(others, statuses, strict=True))


def _margin_bytes(status: ReplicaStatus | None) -> float:
    """How much more a replica's disk can take before it is short of space. It is infinite if unknown."""
    if status is None or status.volume is None:
        return inf
    return status.free_bytes - TRIM_RESERVES * status.volume.reserve_bytes


def _is_blocked(voters: Mapping[str, str], spaces: Mapping[str, str | None]) -> bool:
    """Whether some voters are FULL, and the other reachable ones are no majority. `spaces` omits the leader."""
    follower_spaces = [spaces[node] for node in voters if node in spaces]
    full = follower_spaces.count("FULL")
    unreachable = follower_spaces.count(None)
    return full > 0 and 2 * (full + unreachable) >= len(voters)
