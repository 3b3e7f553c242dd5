"""The replica consistency check: compares digests of all replicas' states at the same log index, as in
CockroachDB's consistency checker. The replicas keep serving clients.

The leader starts a check by appending an entry to its log. This module then polls every member until it returns
its digests, reports that it will never have them, or makes no progress for too long. A replica without digests
counts as *not compared*, and never as equal.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from random import Random
from typing import Any

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.client import AccessDenied
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.state.digests import Digest, DigestFormat, ShardRange
from shardkv.wire.calls import Code
from shardkv.wire.rpc.attempts import is_absent
from shardkv.wire.rpc.candidates import Candidate
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import CallResult, ReplicaCaller, Retries
from shardkv.wire.util.address import LeaderTracker
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import plural

# The stall timeout of one call.
CALL_TIMEOUT_SECONDS = 5.0
START_TIMEOUT_SECONDS = 15.0  # The time allowed for finding a leader that starts the check.
BACKOFF_SECONDS = (0.02, 0.2)  # The backoff between two attempts to start the check.
POLL_INTERVAL_SECONDS = 0.1  # The longest interval between two polls of a replica.
# A replica that is computing is polled again after this share of the time so far, so that a short check ends
# soon after its digests. The interval is at least `MIN_POLL_SECONDS`.
POLL_SHARE = 0.2
MIN_POLL_SECONDS = 0.005
STALL_TIMEOUT_SECONDS = 30.0  # A replica that makes no progress for this long is not compared.
# A replica that has not replied for this long counts as silent. A distant one has connected by then.
SILENT_SECONDS = 2.0


class CheckNotStarted(Exception):
    """The check could not start, because the group has no reachable leader."""


@dataclass(frozen=True, slots=True)
class StartedCheck:
    """A check that has an entry in the group's log."""

    id: bytes
    index: int
    config_num: int
    ranges: tuple[ShardRange, ...]
    members: tuple[str, ...]  # The members' addresses.
    leader: str = ""  # The member that has started the check. It computes its digests without being polled.
    digest_format: int = DigestFormat.PAIRS


@dataclass(frozen=True, slots=True)
class ReplicaDigests:
    """One replica's digests for a check, or the reason why it has none."""

    # The key None stands for the state outside the shards' data.
    digests: dict[ShardRange | None, Digest] = field(default_factory=dict)
    failure: str = ""

    @property
    def keys(self) -> int:
        return sum(digest.pairs for key_range, digest in self.digests.items() if key_range is not None)

    @property
    def combined(self) -> bytes:
        """A digest of all the digests."""
        return blake2b(b"".join(digest.value for digest in self.digests.values()), digest_size=16).digest()


@dataclass(frozen=True, slots=True)
class Difference:
    """A key range whose digest differs between the compared replicas."""

    key_range: ShardRange | None  # None stands for the state outside the shards' data.
    digests: dict[str, Digest]  # The digest of each replica, by address.
    outliers: tuple[str, ...]  # These addresses differ from the majority. Without a majority, this is empty.

    @property
    def where(self) -> str:
        return "its own records (not data)" if self.key_range is None else f"shard {self.key_range.shard}"


@dataclass
class GroupCheck:
    """The result of a check of one group."""

    gid: int
    started: StartedCheck
    replicas: dict[str, ReplicaDigests] = field(default_factory=dict)

    def differences(self) -> Iterator[Difference]:
        compared = {
            address: replica.digests for address, replica in self.replicas.items() if not replica.failure
        }
        for key_range in (*self.started.ranges, None):
            digests = {address: found[key_range] for address, found in compared.items()}
            if len(set(digests.values())) > 1:
                yield Difference(key_range, digests, tuple(find_outliers(digests)))

    @property
    def not_compared(self) -> dict[str, str]:
        """The reason for each replica that was not compared, by address."""
        return {address: replica.failure for address, replica in self.replicas.items() if replica.failure}

    @property
    def agrees(self) -> bool:
        """Whether every member has returned its digests, and they are all equal."""
        all_replied = set(self.replicas) >= set(self.started.members) and not self.not_compared
        return all_replied and next(self.differences(), None) is None


def find_outliers(digests: dict[str, Digest]) -> list[str]:
    """The replicas that differ from the majority. Empty if there is no majority."""
    ((majority, count),) = Counter(digests.values()).most_common(1)
    if 2 * count <= len(digests):
        return []
    return [address for address, digest in digests.items() if digest != majority]


def _key_range(shard: pb.RangeDigest) -> ShardRange:
    return ShardRange(shard.shard, shard.start, shard.end)


async def start_check(
    dialer: Dialer, addresses: Sequence[str], timeout: float = START_TIMEOUT_SECONDS
) -> StartedCheck:
    """Start a check at the leader of the group with these `addresses`. Raises CheckNotStarted, AccessDenied."""
    if not addresses:
        raise CheckNotStarted("no replica is known")
    deadline = asyncio.get_running_loop().time() + timeout
    rng = Random(0)
    caller = ReplicaCaller(dialer)
    leader = LeaderTracker(addresses[0], rng)
    retries = Retries(deadline, BACKOFF_SECONDS, rng)
    request = pb.CheckRequest().SerializeToString()
    while True:
        result = await caller.call_leader(
            leader, addresses, "kv.check", request, CALL_TIMEOUT_SECONDS, deadline
        )
        reply = _parse(result)
        if isinstance(reply, str):
            reason = reply
        elif reply.index:
            ranges = tuple(map(_key_range, reply.shards))
            members = tuple(reply.members)
            return StartedCheck(
                reply.id, reply.index, reply.config_num, ranges, members, result.address, reply.digest_format
            )
        else:
            reason = f"{result.address}: {reply.why}"
        if result.code is Code.OK:  # The replica has replied, but another may be of more use.
            leader.on_failure(result.address, addresses)
        if not await retries.pause():
            raise CheckNotStarted(reason)


def _parse(result: CallResult) -> pb.CheckReply | str:
    """The reply to a check request, or the reason why there is none. Raises AccessDenied."""
    if result.code is Code.DENIED:
        raise AccessDenied(result.text)
    if result.code is not Code.OK:
        return result.reason
    try:
        return pb.CheckReply.FromString(result.body)
    except DecodeError as error:
        return f"{result.address}: {error}"


async def poll_digests(
    dialer: Dialer,
    address: str,
    started: StartedCheck,
    stall_timeout: float = STALL_TIMEOUT_SECONDS,
    on_progress: Callable[[int], None] = lambda pairs: None,
    on_failure: Callable[[str], None] = lambda reason: None,
) -> ReplicaDigests:
    """Poll one replica until it has its digests, or stalls for `stall_timeout` seconds. Raises AccessDenied."""
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    last_progress, last_progress_at = (-1, -1), began_at
    caller = ReplicaCaller(dialer)
    request = pb.CheckRequest(id=started.id).SerializeToString()
    while True:
        result = await caller.call(address, "kv.check", request, CALL_TIMEOUT_SECONDS)
        if result.code is Code.NOT_LEADER:  # The replica has lost the state that it had at that entry.
            return ReplicaDigests(failure="its state was corrupt, and the other replicas are repairing it")
        reply = _parse(result)
        interval = POLL_INTERVAL_SECONDS
        if isinstance(reply, str):
            reason = _describe_failure(result, reply)
            on_failure(reason)
        else:
            on_progress(reply.pairs)
            interval = min(interval, max(MIN_POLL_SECONDS, POLL_SHARE * (loop.time() - began_at)))
            if reply.state == pb.COMPLETE:
                return _digests_from(reply, started)
            behind = reply.applied_index < started.index
            if reply.state == pb.GONE and not behind:
                return ReplicaDigests(failure=reply.why)
            if behind:
                reason = f"{plural(started.index - reply.applied_index, 'entry', 'entries')} behind"
                progress = reply.applied_index, reply.pairs
            else:
                reason = "still computing"
                progress = 0, reply.pairs  # Entries after the check's own are no progress towards its digests.
            if progress != last_progress:
                last_progress, last_progress_at = progress, loop.time()
        if loop.time() - last_progress_at > stall_timeout:
            return ReplicaDigests(failure=reason)
        await asyncio.sleep(interval)


def _describe_failure(result: CallResult, reason: str) -> str:
    """Word the reason of a failed call for a list that has the replica's address already."""
    return f"no reply: {reason}" if result.error is not None else reason.removeprefix(f"{result.address}: ")


class DigestPolls:
    """Polls all members of a check in the background. The caller must `close` it."""

    def __init__(
        self,
        dialer: Dialer,
        started: StartedCheck,
        stall_timeout: float = STALL_TIMEOUT_SECONDS,
        on_progress: Callable[[str, int], None] = lambda address, pairs: None,
        standby: str = "",
    ) -> None:
        """The member `standby` is polled only after `poll_all`, or once a call to another member has failed.

        A follower computes its digests only if it is polled.
        """
        self._dialer, self._members, self._on_progress = dialer, started.members, on_progress
        self._started, self._stall_timeout = started, stall_timeout
        self._now = asyncio.get_running_loop().time
        self._replied_at: dict[str, float] = {}
        self._failures = dict.fromkeys(started.members, "no reply")  # Why the last failed call has failed.
        self._polls: dict[str, asyncio.Task[ReplicaDigests]] = {}
        for address in started.members:
            if address != standby:
                self._poll(address)

    def poll_all(self) -> None:
        """Start to poll the standby too."""
        for address in self._members:
            if address not in self._polls:
                self._poll(address)

    def _poll(self, address: str) -> None:
        self._replied_at[address] = self._now()
        on_reply, on_failure = partial(self._on_reply, address), partial(self._on_failure, address)
        poll = poll_digests(self._dialer, address, self._started, self._stall_timeout, on_reply, on_failure)
        self._polls[address] = asyncio.create_task(poll)

    def _on_failure(self, address: str, reason: str) -> None:
        self._failures[address] = reason
        self.poll_all()

    def _on_reply(self, address: str, pairs: int) -> None:
        self._replied_at[address] = self._now()
        self._on_progress(address, pairs)

    @property
    def is_done(self) -> bool:
        return all(poll.done() for poll in self._polls.values())

    def is_silent(self, address: str) -> bool:
        return self._now() - self._replied_at[address] > SILENT_SECONDS

    def is_absent(self, address: str) -> bool:
        """See `attempts.is_absent`."""
        return is_absent(self._dialer, address, self._members)

    async def results(self, may_skip: Callable[[str], bool]) -> dict[str, ReplicaDigests]:
        """Wait for the polled members, except a minority for which `may_skip` holds. Raises AccessDenied."""
        while waiting := {address: poll for address, poll in self._polls.items() if not poll.done()}:
            if 2 * len(waiting) < len(self._members) and all(map(may_skip, waiting)):
                break
            await asyncio.wait(waiting.values(), timeout=POLL_INTERVAL_SECONDS)
        return {
            address: poll.result() if poll.done() else ReplicaDigests(failure=self._failures[address])
            for address, poll in self._polls.items()
        }

    async def close(self) -> None:
        await cancel_and_wait(*self._polls.values())


def _digests_from(reply: pb.CheckReply, started: StartedCheck) -> ReplicaDigests:
    """Convert the reply of a replica that has finished its digests."""
    digests: dict[ShardRange | None, Digest] = {_key_range(s): Digest(s.pairs, s.digest) for s in reply.shards}
    if reply.index != started.index or tuple(digests) != started.ranges:
        # Shard descriptors are replicated too, so different ranges are an inconsistency even with equal data.
        return ReplicaDigests(
            failure=(
                f"its shards at entry {started.index} are not the leader's, or it replied for another entry"
            )
        )
    digests[None] = Digest(reply.rest.pairs, reply.rest.digest)
    return ReplicaDigests(digests)


async def release_check(dialer: Dialer, addresses: Sequence[str], id: bytes) -> None:
    """Release a check at all replicas. A replica that misses the call releases it later by itself."""
    caller = ReplicaCaller(dialer)
    request = pb.CheckRequest(id=id, close=True).SerializeToString()
    await asyncio.gather(
        *(
            caller.call(each, "kv.check", request, CALL_TIMEOUT_SECONDS, replicas=addresses)
            for each in addresses
        )
    )


async def check_group(
    dialer: Dialer,
    gid: int,
    addresses: Sequence[str],
    stall_timeout: float = STALL_TIMEOUT_SECONDS,
    on_progress: Callable[[str, int], None] = lambda address, pairs: None,
    start_timeout: float = START_TIMEOUT_SECONDS,
) -> GroupCheck:
    """Compare all members of a group. Raises CheckNotStarted, AccessDenied."""
    started = await start_check(dialer, addresses, start_timeout)
    polls = DigestPolls(dialer, started, stall_timeout, on_progress)
    try:
        replicas = await polls.results(may_skip=lambda address: False)  # A silent replica may be restarting.
    finally:
        await polls.close()
        await release_check(dialer, started.members, started.id)
    return GroupCheck(gid, started, replicas)


async def check_controllers(
    dialer: Dialer, addresses: Sequence[str], stall_timeout: float = STALL_TIMEOUT_SECONDS
) -> GroupCheck:
    """Compare the controller's replicas at a common applied index.

    Their state is small and seldom changes, so they need no snapshots. Each is polled for a digest of its whole
    state, until there is an index for which all have returned one. Raises CheckNotStarted, AccessDenied.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    caller = ReplicaCaller(dialer)
    seen: dict[str, dict[int, Digest]] = {}  # All digests that each replica has returned, by applied index.
    members: list[str] = list(addresses)  # The first reply replaces these with the real members.
    reasons: dict[str, str] = {}  # Why the last call to a replica has failed.
    while True:
        replies = await asyncio.gather(*(_fetch_controller_digest(caller, each, members) for each in members))
        for address, reply in zip(members, replies, strict=True):
            if isinstance(reply, str):
                reasons[address] = reply
                continue
            reasons.pop(address, None)
            seen.setdefault(address, {})[reply["index"]] = Digest(0, bytes.fromhex(reply["digest"]))
            members = reply["members"] or members
        indexes = [set(seen.get(address, {})) for address in members]
        common = set.intersection(*indexes) if indexes else set()
        if common or loop.time() - began > stall_timeout:
            break
        if not seen:  # A name may have led to a machine that knows no live controller.
            members = [*addresses, *(each for address in addresses for each in dialer.candidates(address))]
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
    if not seen:
        raise CheckNotStarted("; ".join(reasons.values()))
    # If a replica is unreachable or lags, compare the others at the latest index that most have reported.
    counts = Counter(index for digests in seen.values() for index in digests)
    index = max(common) if common else max(counts, key=lambda index: (counts[index], index))
    result = GroupCheck(CONTROLLERS, StartedCheck(b"", index, 0, (), tuple(members)))
    for address in members:
        digest = seen.get(address, {}).get(index)
        if digest is not None:
            result.replicas[address] = ReplicaDigests({None: digest})
        else:
            behind = f"it never replied for entry {index}"
            result.replicas[address] = ReplicaDigests(failure=reasons.get(address, behind))
    return result


async def _fetch_controller_digest(
    caller: ReplicaCaller, address: str, members: Sequence[str]
) -> dict[str, Any] | str:
    """Fetch a controller's state digest, or return the reason why there is none. Raises AccessDenied."""
    result = await caller.call(address, "ctl.check", b"", CALL_TIMEOUT_SECONDS, replicas=members)
    if result.leader:  # A node's own port redirects to a controller, whose reply has the members.
        result = await caller.call(result.leader, "ctl.check", b"", CALL_TIMEOUT_SECONDS)
    if result.code is Code.DENIED and not isinstance(address, Candidate):
        raise AccessDenied(result.text)
    if result.code is not Code.OK:
        return _describe_failure(result, result.reason)
    try:
        reply: dict[str, Any] = parse_json(result.body)
    except ValueError as error:
        return f"no reply: {error}"
    return reply if isinstance(reply, dict) else "no valid reply"
