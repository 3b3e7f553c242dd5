"""The replica consistency check: compares digests of all replicas' states at the same log index, as in
CockroachDB's consistency checker. The replicas keep serving clients.

The leader starts a check by appending an entry to its log. This module then polls every member until it returns
its digests, reports that it will never have them, or makes no progress for too long. A replica without digests
counts as *not compared*, and never as equal.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from random import Random
from typing import Any

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.client import AccessDenied
from shardkv.state.digests import Digest, ShardRange
from shardkv.wire.calls import Code, Dialer, Unreachable, parse_reply
from shardkv.wire.rpc.candidates import Candidate, candidates_of
from shardkv.wire.util.address import LeaderTracker
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.text import plural

# The timeout of one call.
CALL_TIMEOUT_SECONDS = 5.0
START_TIMEOUT_SECONDS = 15.0  # The time allowed for finding a leader that starts the check.
POLL_INTERVAL_SECONDS = 0.1  # The interval between two polls of a replica.
STALL_TIMEOUT_SECONDS = 30.0  # A replica that makes no progress for this long is not compared.
CONTROLLERS = 0  # The group number of the controller.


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
    return (
        [address for address, digest in digests.items() if digest != majority]
        if 2 * count > len(digests)
        else []
    )


async def _request(
    dialer: Dialer, address: str, request: pb.CheckRequest, timeout: float = CALL_TIMEOUT_SECONDS
) -> tuple[Code, bytes]:
    """Send one check request. Raises Unreachable, AccessDenied."""
    try:
        code, body = parse_reply(await dialer.call(address, "kv.check", request.SerializeToString(), timeout))
    except ValueError as error:
        raise Unreachable(f"{address}: {error}") from None
    if code is Code.DENIED:
        raise AccessDenied(body.decode(errors="replace"))
    return code, body


def _key_range(shard: pb.RangeDigest) -> ShardRange:
    return ShardRange(shard.shard, shard.start, shard.end)


async def start_check(
    dialer: Dialer, addresses: Sequence[str], timeout: float = START_TIMEOUT_SECONDS
) -> StartedCheck:
    """Start a check at the leader of the group with these `addresses`. Raises CheckNotStarted, AccessDenied."""
    if not addresses:
        raise CheckNotStarted("no replica is known")
    loop = asyncio.get_running_loop()
    deadline, leader = loop.time() + timeout, LeaderTracker(addresses[0], Random(0))
    while True:
        address, leader_hint = leader.address, ""
        remaining = max(deadline - loop.time(), POLL_INTERVAL_SECONDS)
        try:
            code, body = await _request(
                dialer, address, pb.CheckRequest(), min(CALL_TIMEOUT_SECONDS, remaining)
            )
            if code is Code.OK:
                reply = pb.CheckReply.FromString(body)
                if reply.index:
                    ranges = tuple(map(_key_range, reply.shards))
                    return StartedCheck(reply.id, reply.index, reply.config_num, ranges, tuple(reply.members))
                reason = f"{address}: {reply.why}"
            else:
                text = body.decode(errors="replace")
                leader_hint = text if code is Code.NOT_LEADER else ""
                reason = f"{address}: {code.name} {text}".strip()
        except (Unreachable, DecodeError) as error:
            reason = str(error) if isinstance(error, Unreachable) else f"{address}: {error}"
        leader.on_failure(address, addresses, leader_hint)
        if loop.time() > deadline:
            raise CheckNotStarted(reason)
        await asyncio.sleep(POLL_INTERVAL_SECONDS)


async def poll_digests(
    dialer: Dialer,
    address: str,
    started: StartedCheck,
    stall_timeout: float = STALL_TIMEOUT_SECONDS,
    on_progress: Callable[[int], None] = lambda pairs: None,
) -> ReplicaDigests:
    """Poll one replica until it has its digests, or stalls for `stall_timeout` seconds. Raises AccessDenied."""
    loop = asyncio.get_running_loop()
    last_progress, last_progress_at = (-1, -1), loop.time()
    reason = "no reply"
    request = pb.CheckRequest(id=started.id)
    while True:
        try:
            code, body = await _request(dialer, address, request)
            if code is Code.OK:
                reply = pb.CheckReply.FromString(body)
                on_progress(reply.pairs)
                if reply.state == pb.COMPLETE:
                    return _digests_from(reply, started)
                behind = reply.applied_index < started.index
                if reply.state == pb.GONE and not behind:
                    return ReplicaDigests(failure=reply.why)
                reason = (
                    f"{plural(started.index - reply.applied_index, 'entry', 'entries')} behind"
                    if behind
                    else "still computing"
                )
                if (reply.applied_index if behind else 0, reply.pairs) != last_progress:
                    last_progress, last_progress_at = (
                        (reply.applied_index if behind else 0, reply.pairs),
                        loop.time(),
                    )
            elif code is Code.NOT_LEADER:
                # The replica has lost the state that it had at that entry.
                return ReplicaDigests(failure="its state was corrupt, and the other replicas are repairing it")
            else:
                reason = f"{code.name} {body.decode(errors='replace')}".strip()
        except (Unreachable, DecodeError) as error:
            reason = f"no reply: {error}"
        if loop.time() - last_progress_at > stall_timeout:
            return ReplicaDigests(failure=reason)
        await asyncio.sleep(POLL_INTERVAL_SECONDS)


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

    async def release(address: str) -> None:
        try:
            await _request(dialer, address, pb.CheckRequest(id=id, close=True))
        except (Unreachable, AccessDenied):
            pass

    await asyncio.gather(*map(release, addresses))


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
    result = GroupCheck(gid, started)

    async def poll(address: str) -> None:
        result.replicas[address] = await poll_digests(
            dialer, address, started, stall_timeout, lambda pairs: on_progress(address, pairs)
        )

    try:
        await asyncio.gather(*map(poll, started.members))
    finally:
        await release_check(dialer, started.members, started.id)
    return result


async def check_controllers(
    dialer: Dialer, addresses: Sequence[str], stall_timeout: float = STALL_TIMEOUT_SECONDS
) -> GroupCheck:
    """Compare the controller's replicas at a common applied index.

    Their state is small and seldom changes, so they need no snapshots. Each is polled for a digest of its whole
    state, until there is an index for which all have returned one. Raises CheckNotStarted, AccessDenied.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + stall_timeout
    seen: dict[str, dict[int, Digest]] = {}
    members: list[str] = list(addresses)
    reasons: dict[str, str] = {}
    while True:
        for address, reply in zip(
            members, await asyncio.gather(*(_fetch_controller_digest(dialer, a) for a in members)), strict=True
        ):
            if isinstance(reply, str):
                reasons[address] = reply
                continue
            reasons.pop(address, None)
            seen.setdefault(address, {})[reply["index"]] = Digest(0, bytes.fromhex(reply["digest"]))
            members = reply["members"] or members
        compared = [seen.get(address, {}) for address in members]
        common = set.intersection(*map(set, compared)) if compared else set()
        if common or loop.time() > deadline:
            break
        if not seen:  # A name may have led to a machine that knows no live controller.
            members = [*addresses, *(each for address in addresses for each in candidates_of(dialer, address))]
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


async def _fetch_controller_digest(dialer: Dialer, address: str) -> dict[str, Any] | str:
    """Fetch a controller's state digest, or return the reason why there is none. Raises AccessDenied."""
    try:
        code, body = parse_reply(await dialer.call(address, "ctl.check", b"", CALL_TIMEOUT_SECONDS))
        if code is Code.NOT_LEADER:  # A node's own port redirects to a controller, whose reply has the members.
            code, body = parse_reply(await dialer.call(body.decode(), "ctl.check", b"", CALL_TIMEOUT_SECONDS))
        if code is Code.OK:
            reply: dict[str, Any] = parse_json(body)
            return reply if isinstance(reply, dict) else "no valid reply"
    except (Unreachable, ValueError) as error:
        return f"no reply: {error}"
    text = body.decode(errors="replace")
    if code is Code.DENIED and not isinstance(address, Candidate):
        raise AccessDenied(text)
    return f"{code.name} {text}".strip()
