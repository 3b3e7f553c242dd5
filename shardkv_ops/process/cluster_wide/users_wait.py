"""Delays the reply to a change of the users until the cluster enforces it.

Each process follows the users by a long poll at any controller, so it has a change within milliseconds. The
leader polls all processes at once for their versions (`wire/rpc/users_poll.py`). A process's long poll may be
stuck at a frozen controller. So one that stays behind must fetch the users, which tries the others too.

A group enforces the change once a majority with its leader has stored it, because the other replicas then learn
of it from any Raft message (`access/peer_users.py`). The change is committed in any case, so the wait only
names the groups that do not enforce it, and the processes that have not confirmed it.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress

from shardkv.raft import majority
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.rpc.users_poll import REFRESH, USERS_POLL
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.backoff import next_delay
from shardkv_ops.process.cluster_wide.process_list import list_departed, list_processes

# The minimum and maximum time between two polls of a process. Once it is the maximum, they request a refresh.
BACKOFF_SECONDS = (0.01, 0.1)


class UsersWait:
    """One wait for the version of the users that `server` has now."""

    def __init__(self, server: ControllerServer, dialer: Dialer, timeout: float) -> None:
        self._server, self._dialer, self._timeout = server, dialer, timeout
        self._version = server.machine.accounts.version
        self._processes = list_processes(server)
        self._tasks = asyncio.TaskGroup()
        self._polling: set[str] = set()  # The processes that the present round has begun to poll.
        self._expected = set(self._processes.needed)  # Other processes are added when they prove to exist.
        self._statuses: dict[str, ReplicaStatus] = {}  # The last reply of each process.

    async def run(self, groups_timeout: float = 0.0) -> pb.AdminReply:
        """Wait, and return the fields `unconfirmed` and `unconfirmed_groups` of the reply.

        The latter needs a `groups_timeout`, for which a group may delay the reply, as during an election.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + groups_timeout
        async with self._tasks:
            await self._start_polling(self._processes.needed | self._processes.others, self._timeout)
            # Silent replicas must leave most of the time for the departed groups.
            began = now()
            departed = await list_departed(self._server, self._dialer, self._timeout / 4)
            self._expected |= departed.needed
            remaining = max(self._timeout - (now() - began), self._timeout / 4)
            await self._start_polling(departed.needed | departed.others, remaining)
        lacking = self._lacking_groups(departed.needed) if groups_timeout else {}
        while lacking and now() + BACKOFF_SECONDS[1] < deadline:
            await asyncio.sleep(BACKOFF_SECONDS[1])
            self._tasks, self._polling = asyncio.TaskGroup(), set()
            async with self._tasks:
                timeout = min(self._timeout / 2, deadline - now())
                await self._start_polling(set().union(*lacking.values()), timeout)
            lacking = self._lacking_groups(departed.needed)
        unconfirmed = sorted(address for address in self._expected if not self._has_confirmed(address))
        return pb.AdminReply(unconfirmed=unconfirmed, unconfirmed_groups=sorted(lacking))

    def _has_confirmed(self, address: str) -> bool:
        status = self._statuses.get(address)
        return status is not None and (status.users_version or 0) >= self._version

    def _lacking_groups(self, leaving: Collection[str]) -> dict[int, set[str]]:
        """The replicas of each group that may serve with older users. `leaving` is from `list_departed`."""
        machine, lacking = self._server.machine, {}
        for gid, group in {**machine.known_groups, **machine.config.groups}.items():
            replicas = set(group.addresses)
            replicas.update(*(_members(self._statuses[each]) for each in replicas & self._statuses.keys()))
            statuses = [self._statuses[each] for each in sorted(replicas & self._statuses.keys())]
            holds_shards = gid in machine.config.groups or not replicas.isdisjoint(leaving)
            # A group that has handed over its shards may be gone. While it runs, it serves its change log.
            may_serve = holds_shards or any(status.is_leader for status in statuses)
            if may_serve and not all(map(self._has_confirmed, replicas)) and not self._has_majority(replicas):
                lacking[gid] = replicas
        return lacking

    def _has_majority(self, replicas: set[str]) -> bool:
        """Whether the newest leader among these replicas has confirmed, and a majority of its voters."""
        statuses = {address: self._statuses[address] for address in replicas & self._statuses.keys()}
        term = max((status.term for status in statuses.values()), default=0)
        for address, status in statuses.items():
            is_newest_leader = status.is_leader and status.term == term
            if is_newest_leader and status.members.voters and self._has_confirmed(address):
                voter_sets = filter(None, (status.members.voters, status.members.outgoing))
                if all(
                    sum(map(self._has_confirmed, each.values())) >= majority(len(each)) for each in voter_sets
                ):
                    return True
        return False

    async def _start_polling(self, addresses: set[str], timeout: float) -> None:
        deadline = asyncio.get_running_loop().time() + timeout
        new = addresses - self._polling
        self._polling |= new
        for address in sorted(new):
            self._tasks.create_task(self._poll_until_confirmed(address, deadline))
            await asyncio.sleep(0)  # Hundreds of TLS handshakes at once would hold up Raft's heartbeats.

    async def _poll_until_confirmed(self, address: str, deadline: float) -> None:
        """This returns early if the process is down, or rejects the login."""
        now, delay = asyncio.get_running_loop().time, BACKOFF_SECONDS[0]
        while now() < deadline:
            # Otherwise a follower of the controllers, and all who poll it, would wait for the next heartbeat.
            should_refresh = address in self._processes.controllers or delay == BACKOFF_SECONDS[1]
            status = await self._poll(address, REFRESH if should_refresh else b"", deadline - now())
            if status is None:
                return
            self._statuses[address] = status
            self._expected |= _members(status) | {address}  # The map lacks the learners.
            await self._start_polling(_members(status), deadline - now())
            if self._has_confirmed(address):
                return
            await asyncio.sleep(delay)
            delay = next_delay(delay, BACKOFF_SECONDS)

    async def _poll(self, address: str, payload: bytes, timeout: float) -> ReplicaStatus | None:
        if address not in self._expected:
            # A process that may be gone for good must not cost each later change the whole timeout.
            timeout = min(timeout, self._timeout / 2)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return await fetch_status(self._dialer, address, USERS_POLL, self._timeout, payload=payload)
        return None


def _members(status: ReplicaStatus) -> set[str]:
    return {address for _, address in status.members.everyone() if address}
