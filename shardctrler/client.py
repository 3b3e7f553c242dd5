"""The client of the controllers, used by clerks, groups and the command line.

It finds the leader as a Raft client does (Raft thesis §6.2): the first call goes to any replica, and a follower
redirects it. Calls are retried at other replicas, with jittered exponential backoff, until there is a reply or
the timeout passes. Attempts are hedged: a slow replica may still reply while the next one is tried. Admin
requests carry a session and a sequence number, so retries are deduplicated.

Timeouts are stall timeouts (`wire/rpc/attempts.py`), unless a call is *firm*. Otherwise a process that polls
with a short timeout would never get a large shard map over a narrow link.
"""

import asyncio
import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError, Message

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.addresses import MAX_HINTS, ControllerAddresses
from shardkv.shardctrler.codec import decode_change, decode_config, group_from_pb, groups_from_pb
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shard_map import Change, Config, Gid, Group, Incarnation
from shardkv.wire.calls import (
    USERS_IN_DOUBT,
    WITHOUT_SIZES,
    Code,
    Reason,
    Rejection,
    Unreachable,
    is_from_other_cluster,
    parse_reply,
    without_retry_after,
)
from shardkv.wire.estimated_clock import EstimatedClock
from shardkv.wire.rpc import attempts
from shardkv.wire.rpc.candidates import MAX_DENIALS, Candidate, count_machines
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.lookups import lookup_failure, needs_lookups, prefetch, timeout_text, unanswered_lookup
from shardkv.wire.rpc.retries import Retries
from shardkv.wire.rpc.stream import TIMER_SLACK_SECONDS
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.sealing import STATE_PURPOSE, Sealing, no_sealing, sealed_verifier, unseal_strictly
from shardkv.wire.util.address import LeaderTracker, host_of, split_address
from shardkv.wire.util.backoff import next_delay, with_jitter
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.error_kind import ErrorWithKind
from shardkv.wire.util.steps import run_in_steps
from shardkv.wire.util.tasks import cancel

if TYPE_CHECKING:
    from shardkv.shardctrler.access.accounts import Accounts

ATTEMPT_SECONDS = 0.5  # After this wait for one controller, the request is also sent to another.
LOADING_SECONDS = 0.5  # A controller that has just started may delay a request for the users this long.
# One attempt at a split or merge waits this long for a migration, so that none outlasts the caller's timeout.
MIGRATION_WAIT_SECONDS = 0.5
# The minimum and maximum backoff between two attempts.
BACKOFF_SECONDS = (0.01, 0.5)
POLL_SECONDS = 20.0  # The length of a long poll for the controllers' addresses.
# The timeout of the calls that follow and discover the controllers' addresses.
CALL_SECONDS = 2.0
# While no controller replies, this many replicas of groups are asked for the addresses, once per interval.
DISCOVERY_REPLICAS = 3
DISCOVERY_INTERVAL_SECONDS = 5.0
NO_CHANGES = (1 << 63) - 1  # A configuration number after which there are no changes.
# These admin operations change the accounts. Their replies wait until the cluster enforces the change.
ACCOUNT_OPERATIONS = frozenset(
    [
        "set_user",
        "remove_user",
        "access_control",
        "set_quota",
        "remove_quota",
        "import_state",
        "revoke",
        "restore_accounts",
        "enable_users",
    ]
)
# The failures of a single controller for which callers have a remedy of their own.
REPORTED_REASONS = (Reason.NEW_LEADER, Reason.CERTIFICATE_REJECTED)


class ControllerUnavailable(ErrorWithKind, kind="ControllerUnavailable"):
    """No controller replied with a result in time. The message lists what was tried."""

    def __init__(
        self,
        text: str,
        retry_after: float = 0.0,
        tried: str = "",
        has_replied: bool = False,
        reason: Reason = Reason.OTHER,
        is_outcome_unknown: bool = False,
    ) -> None:
        """`retry_after` is the delay in seconds that a busy controller requested.

        `tried` lists each controller's failure. `has_replied` means that a controller replied, but could not
        serve the call, for example because it has no leader. `reason` is the first of `REPORTED_REASONS` that
        is among those failures, or `LOOKUP_FAILED` if that applies to all of them. It is `CHANGE_MUST_WAIT` if
        that was the leader's last reply, and then nothing was done. `is_outcome_unknown` means that the call
        was a change, which may have been made.
        """
        super().__init__(text)
        self.retry_after = retry_after
        self.tried = tried
        self.has_replied = has_replied
        self.reason = reason
        self.is_outcome_unknown = is_outcome_unknown

    def after(self, done: str) -> ControllerUnavailable:
        """Return a copy whose message begins with `done`, the change that the command has already made."""
        text = f"{done}, but {self}"
        return ControllerUnavailable(text, self.retry_after, self.tried, self.has_replied, self.reason)


class BadQuery(ErrorWithKind, kind="BadQuery"):
    """A controller rejected the call as malformed or impossible."""


class DataIsLost(BadQuery, kind="DataIsLost"):
    """An admin has declared this group's data lost. Other groups have its shards, so it must not serve."""


class AccessDenied(ErrorWithKind, kind="AccessDenied"):
    """The caller is not authenticated, or its role does not allow the call. Nothing was done."""

    def __init__(self, text: str, reason: Reason = Reason.OTHER) -> None:
        super().__init__(text)
        self.reason = reason


class AdminRefused(Exception):
    """The controllers rejected an admin request, which changed nothing. `kind` is a `RejectionCode`."""

    def __init__(self, kind: str, text: str, num: int = 0) -> None:
        super().__init__(text)
        self.kind = kind
        self.num = num  # The latest configuration at the time of the rejection.


def no_result_text(has_replied: bool) -> str:
    """The beginning of the message of a `ControllerUnavailable`."""
    return "no controller replied with a result" if has_replied else "no controller replied"


def addresses_request(wait: float = 0.0, known_voters: Sequence[str] = ()) -> pb.ChangesRequest:
    """A background request for the controllers' addresses. Its limit tells it from a command's request."""
    return pb.ChangesRequest(since=NO_CHANGES, limit=1, wait_ms=int(wait * 1000), known_voters=known_voters)


def is_addresses_request(request: pb.ChangesRequest) -> bool:
    """Whether `addresses_request` has made this request, which then asks for nothing else."""
    expected = addresses_request(known_voters=request.known_voters)
    expected.wait_ms = request.wait_ms
    return request == expected


def _as_wait_ms(timeout: float) -> int:
    """The field has 32 bits, and a timeout may be infinite."""
    return int(min(timeout * 1000, (1 << 32) - 1))


def _checked_hints(addresses: Sequence[str]) -> Sequence[str]:
    """The first of the addresses in a status. Raises ValueError if one is invalid."""
    for address in (hints := addresses[:MAX_HINTS]):
        split_address(address)
    return hints


class _Failures:
    """The failed attempts of one call."""

    def __init__(self, dialer: Dialer, timeout: float, is_change: bool) -> None:
        self._dialer = dialer
        self._timeout = timeout
        self._is_change = is_change
        self.by_address: dict[str, Rejection] = {}  # The last failure at each address.
        self.replied: set[str] = set()  # The controllers whose last failure is a reply.
        self.is_outcome_unknown = False  # An attempt may have been executed.
        self.retry_after = 0.0  # The delay in seconds that a busy controller has requested.

    def record_no_reply(self, address: str, error: Unreachable | ValueError, had_full_time: bool) -> None:
        """Record an attempt without a valid reply. A ValueError stands for a malformed one."""
        # The last attempt has less time than the others, so an earlier failure is more informative.
        if had_full_time or address not in self.by_address:
            text = str(error).removeprefix(f"{address}: ")  # `as_error` names the address itself.
            self.by_address[address] = replace(Rejection.of_error(error), text=text)
            self.replied.discard(address)
        if not isinstance(error, Unreachable) or error.was_sent:
            self.is_outcome_unknown = True
        self.retry_after = 0.0

    def record_rejection(self, address: str, code: Code, rejection: Rejection) -> None:
        if rejection.reason is not Reason.NOT_A_CONTROLLER:
            rejection = replace(rejection, text=f"{code.name} {rejection}".strip())
        self.by_address[address] = rejection
        self.retry_after = rejection.retry_after
        if code in (Code.RETRY, Code.STOPPED):
            self.is_outcome_unknown = True

    def as_error(self) -> ControllerUnavailable:
        listed = [f"{address}: {self.by_address[address]}" for address in sorted(self.by_address)]
        tried = "; ".join(listed) or "no time"
        has_replied = bool(self.replied)
        text = f"{no_result_text(has_replied)} within {self._timeout:.3g} s ({tried})"
        is_outcome_unknown = self._is_change and self.is_outcome_unknown
        if is_outcome_unknown:
            text += ". The change may have been made, or may still happen"
        reasons = [failure.reason for failure in self.by_address.values()]
        reason = next((each for each in REPORTED_REASONS if each in reasons), Reason.OTHER)
        lookup_failures = [lookup_failure(self._dialer.resolver, address) for address in self.by_address]
        if reason is Reason.OTHER and lookup_failures and all(lookup_failures):
            reason = Reason.LOOKUP_FAILED
        return ControllerUnavailable(text, self.retry_after, tried, has_replied, reason, is_outcome_unknown)


class _HedgedRequest:
    """A hedged request. A controller that is busy or far away may still reply after the next one was tried."""

    def __init__(self, dialer: Dialer, method: str, payload: bytes, deadline: float, is_firm: bool) -> None:
        """Unless the deadline `is_firm`, a transfer that is in progress then may finish."""
        self._dialer, self.method, self._payload = dialer, method, payload
        self._loop = asyncio.get_running_loop()
        self.deadline = deadline
        self._firm_deadline = deadline if is_firm else inf
        self._in_flight: dict[str, asyncio.Task[bytes | Unreachable]] = {}

    async def send(self, address: str, timeout: float) -> tuple[str, bytes]:
        """Send the request to `address`, unless it is in flight there. Returns the first reply of any
        controller, and its address.

        Raises Unreachable if this controller is down, or after `timeout` seconds without a reply or a transfer.
        A hedge during a transfer would only make two large replies share the link.
        """
        if address not in self._in_flight:
            self._in_flight[address] = self._loop.create_task(self._attempt(address))
        began, wait = self._loop.time(), timeout
        while wait > 0:
            done, _ = await asyncio.wait(
                self._in_flight.values(), timeout=wait, return_when=asyncio.FIRST_COMPLETED
            )
            for sender in [sender for sender, task in self._in_flight.items() if task in done]:
                task = self._in_flight.pop(sender)
                # A program that cancels all other tasks does not mean to cancel this call.
                reply = (
                    Unreachable(f"{sender}: the attempt was cancelled") if task.cancelled() else task.result()
                )
                if not isinstance(reply, Unreachable):
                    return sender, reply
                if sender == address:
                    raise reply
            wait = self._remaining(began, timeout)
        raise Unreachable(f"{address}: {timeout_text(self._dialer.resolver, address, timeout)}")

    def _remaining(self, began: float, timeout: float) -> float:
        """What is left of a stall timeout that has started at `began`."""
        since_transfers = [self._dialer.seconds_since_transfer(each) for each in self._in_flight]
        remaining = timeout - min(self._loop.time() - began, *since_transfers)
        return remaining if remaining > TIMER_SLACK_SECONDS else 0.0

    async def _attempt(self, address: str) -> bytes | Unreachable:
        remaining = self.deadline - self._loop.time()
        try:
            return await attempts.attempt(
                self._dialer, address, self.method, self._payload, remaining, self._firm_deadline
            )
        except Unreachable as error:
            return error

    def close(self) -> None:
        """Abandon the attempts that are still in flight."""
        cancel(*self._in_flight.values())


class ControllerClient:
    """Calls the controllers, through whichever replica replies. Not thread-safe.

    `addresses` are the first ones to try. One reachable address is enough, because its reply lists the others.
    If they are a `ControllerAddresses`, the client shares that list with its other users.
    """

    def __init__(self, addresses: Sequence[str], dialer: Dialer, rng: Random) -> None:
        self.address_list = ControllerAddresses.of(addresses)
        self._addresses = self.address_list.current  # The version of the list from which `_leader` was chosen.
        self._dialer, self._discover_at = dialer, 0.0
        # Controllers that have failed since the last reply. One call may be too short to try all of them.
        self._failed: set[str] = set()
        self._foreign: set[str] = set()  # Since the last reply, servers of another cluster were found at these.
        self._rtt, self._rng = dialer.rtt, rng
        # Only a current reply decides the cluster. A controller that is left from an earlier one has no quorum.
        self._adopt_founding = dialer.adopt_founding
        self._leader = LeaderTracker(rng.choice(self._addresses), rng)
        self._session = rng.randbytes(16)
        self._seq = 0
        self._unfinished: set[int] = set()  # The sequence numbers of the admin requests in progress.
        self._clock = EstimatedClock(lambda: asyncio.get_running_loop().time())
        self.cluster = ""
        self.max_move_rate = 0  # The limit for migrations as of the last `changes`, in bytes per second.
        # The addresses of the processes that have not confirmed the last change of the accounts.
        self.unconfirmed: Sequence[str] = ()
        self.unconfirmed_groups: Sequence[Gid] = ()  # These may still grant what that change has taken away.
        self.current_failure: ControllerUnavailable | None = None  # Why the current call has no reply yet.
        self.before_first_reply: Callable[[str, Exception], None] | None = None
        """This gets the address and the error of each failed attempt, and may end the call by raising."""
        self.member: Callable[[], pb.Claim | None] = lambda: None
        """A group sets this callback, which returns its last join. The join is sent with its polls, so that
        controllers with another history than the group's reject them (`recovery/foreign_groups.py`).
        """
        self.unseal: Sealing = no_sealing
        """Decrypts the users if they were encrypted. Raises ValueError."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The current list of the controllers' addresses."""
        return self.address_list.current

    @property
    def is_replaced(self) -> bool:
        """Whether another cluster has the addresses of most controllers, and none of ours replies."""
        return 2 * len(self._foreign.intersection(self.addresses)) > len(self.addresses)

    @property
    def dialer(self) -> Dialer:
        return self._dialer

    @property
    def rng(self) -> Random:
        return self._rng

    @property
    def last_address(self) -> str:
        """The controller that has replied last, or that is tried next."""
        address = self._leader.address
        return address.address if isinstance(address, Candidate) else address

    @property
    def clock_ms(self) -> int:
        """The controllers' time, estimated from their last reply. It is 0 before the first reply."""
        return self._clock.now_ms()

    def learn_from(self, other: ControllerClient) -> None:
        """Take the cluster's id and clock from another client of this process, in place of a first reply."""
        self.cluster = other.cluster
        self._clock.observe(other.clock_ms)

    async def admin(self, request: pb.AdminRequest, timeout: float, *, awaits_replicas: bool = True) -> int:
        """Carry out an admin request exactly once. Returns the number of the resulting configuration.

        With `awaits_replicas`, a change of the accounts returns once the reachable processes enforce it, and
        `unconfirmed` lists the others. It has succeeded only if `unconfirmed_groups` is empty.

        Raises AdminRefused, or ControllerUnavailable, after which the request may or may not have been done.
        """
        if awaits_replicas and request.WhichOneof("op") in ACCOUNT_OPERATIONS:
            # The change may end our own login, so another controller would deny a hedge during the wait.
            num, _ = await self.change(request, timeout)
            return num
        return (await self._admin(request, timeout)).num

    async def change(self, request: pb.AdminRequest, timeout: float) -> tuple[int, str]:
        """Like `admin`, but also returns the reply's message for the operator, which may be empty.

        One attempt gets the whole timeout, because the controllers may first have to query every process, or
        renew the secret. A split or merge is refused shortly before the timeout if its shard is still moving.
        """
        may_wait_for_migration = request.WhichOneof("op") in ("split", "merge")
        wait = min(timeout, MIGRATION_WAIT_SECONDS) if may_wait_for_migration else timeout
        request.wait_ms = _as_wait_ms(wait)
        try:
            reply = await self._admin(request, timeout, attempt=timeout)
        except ControllerUnavailable as error:
            if error.reason is Reason.CHANGE_MUST_WAIT:
                raise AdminRefused(RejectionCode.MOVING, str(error)) from None
            raise
        return reply.num, reply.message

    async def preview(self, request: pb.AdminRequest, timeout: float) -> pb.PreviewReply:
        """What a change of the map would do. This changes nothing.

        Raises AccessDenied, ControllerUnavailable.
        """
        request.wait_ms = _as_wait_ms(timeout)
        return pb.PreviewReply.FromString(await self.call("ctl.preview", request, timeout, attempt=timeout))

    async def _admin(
        self, request: pb.AdminRequest, timeout: float, attempt: float = ATTEMPT_SECONDS
    ) -> pb.AdminReply:
        self._seq += 1
        seq = self._seq
        self._unfinished.add(seq)
        # The controllers reject a request below `acked_below`, so that mark must not pass a concurrent request.
        request.session, request.seq, request.acked_below = self._session, seq, min(self._unfinished)
        try:
            reply = await self._issue(request, timeout, attempt)
        finally:
            self._unfinished.remove(seq)
        if request.WhichOneof("op") in ACCOUNT_OPERATIONS:
            self.unconfirmed, self.unconfirmed_groups = (
                tuple(reply.unconfirmed),
                tuple(reply.unconfirmed_groups),
            )
        if reply.refusal:
            raise AdminRefused(reply.refusal, reply.message, reply.num)
        return reply

    async def _issue(self, request: pb.AdminRequest, timeout: float, attempt: float) -> pb.AdminReply:
        """Send a numbered request, and reissue it if it has expired. Returns the last reply."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        retries, is_first = Retries(began + timeout, BACKOFF_SECONDS, self._rng), True
        while True:
            request.issued_ms = self.clock_ms
            body, is_outcome_unknown = await self._call_with_retries(
                "ctl.admin", request, timeout, attempt, loop.time() - began, is_change=True
            )
            reply = pb.AdminReply.FromString(body)
            self._clock.observe(reply.clock_ms)
            # An expired request had no issue time, because the controllers' time was unknown, or had one that
            # is too old. The reply has supplied the time, so the request can be sent again. Without an issue
            # time, nothing was done. With one, an earlier unanswered attempt may have been done, and then a
            # retry is unsafe.
            if reply.refusal != RejectionCode.SESSION_EXPIRED or (is_outcome_unknown and request.issued_ms):
                return reply
            # A new client's first request always expires, so the first retry is immediate.
            if not is_first and not await retries.pause():
                return reply
            is_first = False

    async def register_join(
        self, gid: Gid, incarnation: Incarnation, joined: int, timeout: float
    ) -> pb.AdminReply:
        """Register a join for an incarnation of a group (`machine.py::JoinRecords`).

        `joined` is the configuration of the join, or 0 for the first possible one.

        The reply has the join's configuration. Idempotent. Raises AdminRefused, ControllerUnavailable.
        """
        record = pb.Claim(gid=gid, incarnation=incarnation, joined=joined)
        reply = pb.AdminReply.FromString(await self.call("ctl.claim", record, timeout))
        if reply.refusal:
            raise AdminRefused(reply.refusal, reply.message, reply.num)
        return reply

    async def query(self, num: int | None, timeout: float, *, is_firm: bool = False) -> Config:
        """Configuration `num`, or the latest, linearizably. Raises BadQuery, ControllerUnavailable."""
        request = pb.QueryRequest(latest=num is None, num=num or 0)
        # Replaying an old configuration takes long, and another controller would have to start over.
        attempt = ATTEMPT_SECONDS if num is None else timeout
        body = await self.call("ctl.query", request, timeout, attempt, is_firm=is_firm)
        self._adopt_founding(self._leader.address)
        config = await run_in_steps(decode_config(pb.Config.FromString(body)))
        if num is None:
            self.prefetch(config.groups.values())
        return config

    async def query_groups(self, timeout: float) -> Config:
        """The number, groups and incarnations of the latest configuration, linearizably, but not its shards.

        Raises ControllerUnavailable.
        """
        message = await self._query_without_shards(timeout)
        self._adopt_founding(self._leader.address)
        config = groups_from_pb(message)
        self.prefetch(config.groups.values())
        return config

    def prefetch(self, groups: Iterable[Group]) -> None:
        """Look up the hosts of these groups' replicas, any of which a failover may need."""
        prefetch(self._dialer, (address for group in groups for address in group.addresses))

    async def _query_without_shards(self, timeout: float) -> pb.Config:
        request = pb.QueryRequest(latest=True, without_shards=True)
        return pb.Config.FromString(await self.call("ctl.query", request, timeout))

    async def joins(self, timeout: float) -> Sequence[pb.Claim]:
        """All joins of all groups, linearizably. Raises ControllerUnavailable."""
        return (await self._query_without_shards(timeout)).claims

    async def incarnations(self, timeout: float) -> set[tuple[Gid, Incarnation]]:
        """All incarnations that have ever registered a join, linearizably. Raises ControllerUnavailable."""
        return {(record.gid, record.incarnation) for record in await self.joins(timeout) if record.incarnation}

    async def lost_joins(self, timeout: float) -> set[tuple[Gid, int]]:
        """The joins of all groups whose data is lost (`machine.py::JoinRecords`).

        A join never leaves this set. Raises ControllerUnavailable.
        """
        return {(record.gid, record.joined) for record in await self.joins(timeout) if record.lost}

    async def changes(
        self, since: int, wait: float, timeout: float, limit: int = 0, *, is_firm: bool = False
    ) -> list[Change]:
        """Long-poll for the changes after configuration `since`, waiting up to `wait` seconds for the first.

        Raises ControllerUnavailable if no controller replies within another `timeout` seconds plus the network
        delay. With `is_firm`, that delay is not added.
        """
        request = pb.ChangesRequest(since=since, wait_ms=int(wait * 1000), limit=limit, member=self.member())
        if request.member.gid:
            request.known_move_rate = self.max_move_rate
        page = await self._changes(request, wait, timeout, is_firm)
        changes = [await run_in_steps(decode_change(change)) for change in page]
        self.prefetch(group for change in changes for group in (*change.joined, *change.readdressed))
        return changes

    async def locate(self, gids: Iterable[Gid]) -> dict[Gid, Group]:
        """The last addresses of those of these groups that have left the map.

        The addresses in a move or a redirect are outdated if replicas were replaced after the leave. The result
        is only a hint, and is empty if the controllers do not reply soon.
        """
        request = pb.ChangesRequest(since=NO_CHANGES, locate=gids)
        try:
            body = await self.call("ctl.changes", request, CALL_SECONDS + self._network_delay)
        except AccessDenied, BadQuery, ControllerUnavailable:
            return {}
        return {group.gid: group_from_pb(group) for group in pb.ChangesReply.FromString(body).located}

    async def history(self, since: int, timeout: float) -> list[pb.Change]:
        """A page of the changes after configuration `since`, with their times. Admins also get the users.

        Raises ControllerUnavailable.
        """
        request = pb.ChangesRequest(since=since, for_people=True, with_users=True)
        return await self._changes(request, 0.0, timeout)

    async def _changes(
        self, request: pb.ChangesRequest, wait: float, timeout: float, is_firm: bool = False
    ) -> list[pb.Change]:
        network_delay = 0.0 if is_firm else self._network_delay
        body = await self.call(
            "ctl.changes",
            request,
            timeout + network_delay + wait,
            ATTEMPT_SECONDS + wait,
            is_firm=is_firm,
        )
        reply = pb.ChangesReply.FromString(body)
        self._clock.observe(reply.clock_ms)
        self.cluster, self.max_move_rate = reply.cluster, reply.max_move_rate
        if reply.may_be_outdated:
            self._try_next(reply.voters)
        elif reply.num:  # Before its first configuration, a controller may not have the membership.
            self._adopt_founding(self._leader.address)
            self.address_list.update(reply.controllers or reply.voters, have_moved=bool(reply.controllers))
            self._leader.choose_among(self.addresses)
            prefetch(self._dialer, self.addresses)
        return list(reply.changes)

    async def follow_addresses(
        self, replicas: Callable[[], Sequence[str]] = tuple, retry_denied: bool = True
    ) -> None:
        """Keep the list of addresses up to date by long polling, until cancelled.

        `replicas` returns addresses of group replicas, for `discover`. If a controller denies access, this
        raises AccessDenied, unless `retry_denied` is set. If the cluster uses host names, this also keeps the
        addresses of all replicas at hand for an outage of the name server.
        """
        wait = 0.0
        while True:
            request = addresses_request(wait, self.address_list.voters)
            try:
                await self._changes(request, wait, CALL_SECONDS)
                if needs_lookups(self._dialer, self.addresses):
                    latest = groups_from_pb(await self._query_without_shards(CALL_SECONDS))
                    self.prefetch(latest.groups.values())
            except ControllerUnavailable:
                wait = 0.0
                await self.discover(replicas())
            except (AccessDenied, BadQuery, DecodeError) as error:
                if isinstance(error, AccessDenied) and not retry_denied:
                    raise
                await asyncio.sleep(CALL_SECONDS)  # The process's other calls report the reason.
            else:
                wait = POLL_SECONDS

    async def discover(self, replicas: Sequence[str]) -> None:
        """Query some replicas of groups for the controllers' addresses. Call this when no controller replies.

        All controllers may have been replaced while this process was down, partitioned or idle.
        """
        now = asyncio.get_running_loop().time()
        if now >= self._discover_at:
            self._discover_at = now + DISCOVERY_INTERVAL_SECONDS
            chosen = self._rng.sample(replicas, min(len(replicas), DISCOVERY_REPLICAS))
            await asyncio.gather(*map(self._discover_at_replica, chosen))

    async def _discover_at_replica(self, replica: str) -> None:
        from shardkv.wire.rpc.status import request_status  # Few clients need it, so they load it late.

        with suppress(Unreachable, ValueError):
            status = await request_status(self._dialer, replica, "kv.status", CALL_SECONDS, WITHOUT_SIZES)
            self._try_next(_checked_hints(status.controllers))

    async def _controllers_known_to(self, node: str, timeout: float) -> list[str]:
        """Ask a node for all controllers, because its redirects name only one. That on its machine is last."""
        from shardkv.wire.rpc.status import fetch_status  # Few clients need it, so they load it late.

        now = asyncio.get_running_loop().time()
        if now < self._discover_at or timeout <= 0:
            return []
        self._discover_at = now + DISCOVERY_INTERVAL_SECONDS
        status = await fetch_status(self._dialer, node, "node.status", min(CALL_SECONDS, timeout))
        try:
            hints = _checked_hints(status.node.controllers if status and status.node else ())
        except ValueError:
            return []
        self.address_list.add_hints(hints)
        return sorted(hints, key=lambda address: host_of(address) == host_of(node))

    def _try_next(self, hints: Sequence[str]) -> None:
        """Remember addresses that may be out of date, and start the next call at a new one among them."""
        self.address_list.add_hints(hints)
        if new := [address for address in hints if address not in self.addresses]:
            self._leader.on_reply(self._rng.choice(new))

    async def report(self, report: pb.LoadReport, timeout: float) -> float:
        """Report the load of a group's shards. Returns the seconds until the next report is due.

        Raises AccessDenied, BadQuery, ControllerUnavailable.
        """
        reply = pb.LoadReply.FromString(await self.call("ctl.report", report, timeout + self._network_delay))
        return reply.next_ms / 1000

    async def heat(self, timeout: float) -> pb.HeatReply:
        """The load by keys and time. Raises AccessDenied, BadQuery, ControllerUnavailable."""
        return pb.HeatReply.FromString(await self.call("ctl.heat", pb.QueryRequest(), timeout))

    async def accounts(self, since: int, wait: float, timeout: float, latest: bool = False) -> Accounts:
        """The accounts, for servers. Waits up to `wait` seconds for a version later than `since`.

        With `latest`, the read is linearizable. Raises AccessDenied, BadQuery, ControllerUnavailable, and
        ValueError if the reply is not from a controller of the cluster.
        """
        request = pb.AccountsRequest(
            since=since,
            wait_ms=int(wait * 1000),
            loading_ms=int(LOADING_SECONDS * 1000),
            latest=latest,
            member=self.member(),
        )
        body = await self.call(
            "ctl.accounts", request, timeout + self._network_delay + wait, ATTEMPT_SECONDS + wait
        )
        from shardkv.shardctrler.access.accounts import (
            Accounts,  # The import is lazy, because clerks never need it.
        )

        return Accounts.decode(self.unseal(body))

    async def users(self, timeout: float) -> dict[str, Any]:
        """The users and quotas without secrets, for display. Raises AccessDenied, ControllerUnavailable."""
        body = await self.call("ctl.users", pb.AccountsRequest(), timeout)
        try:
            return parse_json(body)
        except ValueError as error:
            raise ControllerUnavailable(f"a controller sent a malformed list of users: {error}") from None

    async def rebuild(
        self,
        addresses: Sequence[str],
        data_is_lost: bool,
        confirmed: str,
        timeout: float,
        lost: Sequence[Gid] = (),
        cancels_moves: bool = False,
    ) -> dict[str, Any]:
        """Plan a map from the groups' holdings, or commit it if `confirmed` is the "plan" of an earlier reply.

        With `lost`, the controllers still have their map, but these groups have lost all of their disks. Raises
        AccessDenied, BadQuery, ControllerUnavailable.
        """
        request = pb.RebuildRequest(
            addresses=addresses,
            data_is_lost=data_is_lost,
            confirmed=confirmed,
            lost=lost,
            cancels_moves=cancels_moves,
        )
        return parse_json(await self.call("ctl.rebuild", request, timeout, timeout, is_change=bool(confirmed)))

    async def export_state(self, who: Login | Operator | None, timeout: float) -> bytes:
        """The users with their verifiers, the quotas, the settings and the map, for a backup. Keep it secret.

        `who` is this client's login, with which the reply is encrypted, or None with TLS. Raises AccessDenied,
        BadQuery, ControllerUnavailable.
        """
        key = os.urandom(32)
        sealed = sealed_verifier(key, who) if who is not None else b""
        body = await self.call("ctl.export", pb.ExportRequest(key=sealed), timeout)
        return unseal_strictly([key.hex()], STATE_PURPOSE, body) if sealed else body

    async def renew_secret(
        self, timeout: float, is_required: bool = False, only_ids: Collection[bytes] = ()
    ) -> None:
        """Renew the cluster secret in all processes. Raises BadQuery, AccessDenied, ControllerUnavailable."""
        request = pb.RenewSecret(confirmed=True, is_required=is_required, only_ids=only_ids)
        await self.call("ctl.renew_secret", request, timeout, timeout, is_change=True)

    @property
    def _network_delay(self) -> float:
        """The time added to the timeout of periodic calls: one RTT to a controller, and one to the leader."""
        return 2 * self._rtt(self._leader.address)

    def _candidates(self, tried: Collection[str]) -> Sequence[str]:
        """The controllers to try in turn. The fallbacks are included once all current ones have failed.

        A configured name may stand for several machines, and the dialer may have chosen one that cannot help.
        So each of its IP addresses follows. A name that a controller uses for itself has only one machine.
        """
        self._failed.update(address for address in tried if address in self.addresses)
        known = self.address_list
        addresses = known.with_fallbacks() if self._failed.issuperset(known) else known.current
        names = [name for name in addresses if name in known.configured and name not in known.voters]
        return (*addresses, *(each for name in names for each in self._dialer.candidates(name)))

    async def call(
        self,
        method: str,
        request: Message,
        timeout: float,
        attempt: float = ATTEMPT_SECONDS,
        *,
        is_change: bool = False,
        is_firm: bool = False,
    ) -> bytes:
        """Make an idempotent call, and return the body of its reply. Raises the same errors as `report`."""
        body, _ = await self._call_with_retries(
            method, request, timeout, attempt, is_change=is_change, is_firm=is_firm
        )
        return body

    async def _call_with_retries(
        self,
        method: str,
        request: Message,
        timeout: float,
        attempt: float = ATTEMPT_SECONDS,
        spent: float = 0.0,
        *,
        is_change: bool,
        is_firm: bool = False,
    ) -> tuple[bytes, bool]:
        """Call with retries. Returns the reply, and whether an earlier attempt may have been applied too.

        `attempt` is the time for which one controller is awaited before the next one is tried. `spent` is the
        part of the timeout that earlier calls have used. With `is_change`, a timeout's message says whether the
        request may still take effect.
        """
        prefetch(self._dialer, self.addresses)
        deadline = asyncio.get_running_loop().time() + (timeout - spent)
        with closing(
            _HedgedRequest(self._dialer, method, request.SerializeToString(), deadline, is_firm)
        ) as hedged:
            return await self._try_controllers(hedged, timeout, attempt, is_change)

    async def _try_controllers(
        self, hedged: _HedgedRequest, timeout: float, attempt: float, is_change: bool
    ) -> tuple[bytes, bool]:
        """The retry loop of `_call_with_retries`."""
        loop, deadline = asyncio.get_running_loop(), hedged.deadline
        backoff = BACKOFF_SECONDS[0]
        failures = _Failures(self._dialer, timeout, is_change)
        tried = failures.by_address
        denied: set[Candidate] = set()
        untried: list[str] = []  # The alternatives to an unreachable controller that a node has named.
        while True:
            if self._addresses is not self.addresses:
                self._addresses = self.addresses
                self._leader.choose_among(self._addresses)
            address = self._leader.address
            began = loop.time()
            left = deadline - began
            if left <= 0:
                break
            try:
                address, data = await hedged.send(address, min(left, attempt))
                code, body = parse_reply(data)
            except (Unreachable, ValueError) as error:
                failures.record_no_reply(address, error, had_full_time=left >= attempt)
                if is_from_other_cluster(error):
                    self._foreign.add(address)
                self._leader.on_failure(address, self._candidates(tried))
                if self.before_first_reply is not None:
                    self.before_first_reply(address, error)
            else:
                self._foreign.clear()
                self.before_first_reply = None
                text = "" if code is Code.OK else body.decode(errors="replace")
                rejection = Rejection.parse(code, text)
                is_group = rejection.reason is Reason.NOT_A_CONTROLLER
                if not is_group:
                    failures.replied.add(address)
                is_unconfirmed = False  # Whether only one machine of a name has denied the call.
                if code is Code.DENIED and isinstance(address, Candidate):
                    denied.add(address)
                    is_unconfirmed = count_machines(denied) < MAX_DENIALS
                match code:
                    case Code.OK:
                        # If this controller was slow, the leader hint may have moved on meanwhile.
                        self._leader.on_reply(address)
                        self.current_failure = None
                        self._failed.clear()
                        return body, failures.is_outcome_unknown
                    case Code.BAD_REQUEST if not is_group:
                        raise DataIsLost(text) if rejection.reason is Reason.DATA_IS_LOST else BadQuery(text)
                    case Code.DENIED if not is_unconfirmed:
                        raise AccessDenied(text, rejection.reason)
                    case Code.BUSY if rejection.reason is Reason.CHANGE_MUST_WAIT:
                        failures.record_rejection(address, code, rejection)
                        # An attempt that the deadline cut off could take effect after the call has failed.
                        if deadline - loop.time() < 2 * (loop.time() - began) + BACKOFF_SECONDS[1]:
                            cause = without_retry_after(text)
                            raise ControllerUnavailable(cause, has_replied=True, reason=rejection.reason)
                        self._leader.on_reply(address)
                    case Code.NOT_LEADER if text:
                        tried[address] = Rejection("not the leader")
                        # The leader may have an address that is not in the list.
                        self._leader.on_failure(address, self._candidates(tried), hint=text)
                        if text not in tried:
                            continue  # Follow a new redirect without backoff.
                        if text not in failures.replied and address not in self.address_list.voters:
                            known = await self._controllers_known_to(address, deadline - loop.time())
                            untried += [each for each in known if each not in tried]
                    case _:
                        failures.record_rejection(address, code, rejection)
                        if rejection.reason is not Reason.NEW_LEADER:  # No other controller could answer.
                            self._leader.on_failure(address, self._candidates(tried))
            self.current_failure = failures.as_error()
            if hedged.method == "ctl.rebuild" and USERS_IN_DOUBT in self.current_failure.tried:
                raise AccessDenied(USERS_IN_DOUBT)  # Other calls wait for a rebuild, but this one cannot.
            if untried:
                self._leader.on_reply(untried.pop())
                continue
            delay = max(failures.retry_after, with_jitter(backoff, self._rng))
            # A wait for DNS burdens no controller. A longer backoff would only delay the calls after it.
            has_waited = loop.time() - began >= attempt - TIMER_SLACK_SECONDS
            if not (has_waited and unanswered_lookup(self._dialer, [address])):
                backoff = next_delay(backoff, BACKOFF_SECONDS)
            await asyncio.sleep(max(0.0, min(delay, deadline - loop.time())))
        raise failures.as_error()
