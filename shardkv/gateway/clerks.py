"""Runs cross-group transactions and watches on behalf of gRPC callers, with a pool of clerks, one per login.

A clerk uses the caller's login, because this process itself has no permissions at other groups
(`principal.py`). A caller that cannot be forwarded gets no transaction here, and can only watch the keys of
this process's group (`local_dialer.py`). While access control is off, no name needs proof, and the clerk calls
other groups as this process.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from random import Random

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.client.change_history.pager import PastChange
from shardkv.client.core.commit.tickets import QueueTicket
from shardkv.client.errors import (
    BeingRestored,
    Busy,
    ChangesLost,
    ClusterReplaced,
    DeadlineExceeded,
    KeyTooLarge,
    OutcomeUnknown,
    OutOfSpace,
    PermissionDenied,
    ShardKVError,
    SnapshotExpired,
    TransactionConflict,
    TransactionTooLarge,
    Unavailable,
    ValueTooLarge,
    reason_of,
)
from shardkv.client.internal import ClerkInternals
from shardkv.client.watches.api import AsyncWatch
from shardkv.client.watches.manager import Change, Reset, Synced
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.executor import WriteIdentity
from shardkv.gateway.forwarding import Forwarder
from shardkv.gateway.idempotent import transact
from shardkv.gateway.local_dialer import CertificateLogin
from shardkv.gateway.logins import ANONYMOUS, MIN_LOGINS, LoginPool, SingleClient
from shardkv.gateway.principal import NEEDS_TOKEN, PRINCIPAL, Principal
from shardkv.gateway.snapshots import GatewaySnapshots
from shardkv.wire.calls import ReplyCallback
from shardkv.wire.kv.frames import NO_SESSION, Limits
from shardkv.wire.kv.transactions import Body
from shardkv.wire.rpc.interface import Dialer, ForwardingDialer
from shardkv.wire.security.auth import Login

# The error code for each exception. The first matching class applies.
ERROR_CODES: dict[type[ShardKVError], ErrorCode] = {
    OutcomeUnknown: ErrorCode.UNKNOWN,
    TransactionConflict: ErrorCode.CONFLICT,
    TransactionTooLarge: ErrorCode.TOO_LARGE,
    ValueTooLarge: ErrorCode.TOO_LARGE,
    PermissionDenied: ErrorCode.DENIED,
    ChangesLost: ErrorCode.CHANGES_LOST,
    Busy: ErrorCode.BUSY,
    DeadlineExceeded: ErrorCode.NOT_REACHABLE,
    Unavailable: ErrorCode.NOT_REACHABLE,
    ClusterReplaced: ErrorCode.NOT_REACHABLE,
}
# Snapshots have more specific reasons. `Txn` and `Watch` report these as REFUSED, on which programs depend.
SNAPSHOT_ERROR_CODES = ERROR_CODES | {
    SnapshotExpired: ErrorCode.SNAPSHOT_EXPIRED,
    KeyTooLarge: ErrorCode.INVALID,
    OutOfSpace: ErrorCode.OUT_OF_SPACE,
    BeingRestored: ErrorCode.RESTORING,
}


@contextmanager
def as_call_failed(codes: Mapping[type[ShardKVError], ErrorCode] = ERROR_CODES) -> Iterator[None]:
    """Convert a clerk's errors, and those caused by invalid arguments, to CallFailed."""
    try:
        yield
    except ShardKVError as error:
        matching = (code for kind, code in codes.items() if isinstance(error, kind))
        code = next(matching, ErrorCode.REFUSED)
        wait = error.retry_after if isinstance(error, Busy) else 0.0
        raise CallFailed(code, str(error), retry_after=wait, cause=reason_of(error)) from error
    except ValueError as error:
        raise CallFailed(ErrorCode.REFUSED, str(error)) from error


def _login_of(caller: Principal) -> Login:
    """The login of the clerk that acts for a caller."""
    if caller.login is not None:
        return caller.login
    return ANONYMOUS if caller.can_forward else CertificateLogin(caller.user, "")


def _checked(timeout: float) -> float:
    if timeout <= 0:
        raise DeadlineExceeded("the deadline has passed")
    return timeout


async def _next_event(
    changes: AsyncWatch[Change | Reset | Synced], seconds: float | None
) -> Change | Reset | Synced | None:
    """The next event of a watch, or None if there is none in time. Its own errors may be timeouts too."""
    if seconds is None:
        return await changes.next()
    try:
        async with asyncio.timeout(seconds) as timeout:
            return await changes.next()
    except TimeoutError:
        if timeout.expired():
            return None
        raise


class BorrowedDialer(ForwardingDialer):
    """Wraps this process's dialer for a clerk, so that the clerk cannot close it."""

    def start_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None:
        self.wrapped.start_call(address, method, payload, timeout, done)

    def withdraw_unsent(self, address: str) -> None:
        """This also fails the unsent calls of other borrowers, which retry them like any that found no peer."""
        self.wrapped.withdraw_unsent(address)

    def start_bulk_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None:
        self.wrapped.start_bulk_call(address, method, payload, timeout, done)


class Gateway:
    """The client side of this process, which acts for the current caller."""

    def __init__(
        self,
        controllers: Sequence[str],
        limits: Limits,
        dialer_of: Callable[[Login | None], Dialer],
        rng: Random | None = None,
        max_logins: int = MIN_LOGINS,
        clerk: AsyncShardClerk | None = None,
    ) -> None:
        """`dialer_of` creates a dialer for a login, which may be a `CertificateLogin`. For None, it creates one
        that authenticates as no user. If all callers have the same login, `clerk` may be their clerk.
        """
        self._controllers = controllers
        self.limits = limits
        self._dialer_of = dialer_of
        self.rng = rng or Random()
        self.forwarder = Forwarder(controllers, dialer_of, self.rng, max_logins)
        self.snapshots = GatewaySnapshots(self._snapshot_clerk)
        self._pool = LoginPool(self._create_clerk, max_logins) if clerk is None else SingleClient(clerk)
        self._max_watching_logins = max_logins // 2  # The other clerks remain for transactions and snapshots.
        self._watches = Counter[Login]()  # The number of running watches per login.

    async def transact(
        self, body: Body, identity: WriteIdentity | None, timeout: float, reads_sizes: bool = True
    ) -> tuple[int, bytes]:
        """Run a transaction for the current caller. Raises CallFailed."""
        caller = PRINCIPAL.get()
        with as_call_failed():
            if not caller.can_forward:
                raise PermissionDenied(NEEDS_TOKEN)
            session, seq, issued_ms, acked_below = identity or WriteIdentity(NO_SESSION, 0)
            with self._pool.use(_login_of(caller)) as clerk:
                session = caller.forwarded_session(session)
                return await transact(
                    clerk, body, session, seq, issued_ms, _checked(timeout), acked_below, reads_sizes
                )

    def should_wait_first(self, body: Body) -> bool:
        """Whether a transaction of the current caller should wait for a grant before its first attempt."""
        clerk = self._pool.peek(_login_of(PRINCIPAL.get()))
        return clerk is not None and ClerkInternals(clerk).clerk_core.wait_queue.should_wait_first(body)

    @contextmanager
    def ticket(self) -> Iterator[QueueTicket]:
        """Lend a ticket to a transaction of the current caller. Raises CallFailed."""
        with self._pool.use(_login_of(PRINCIPAL.get())) as clerk:
            ticket = QueueTicket(ClerkInternals(clerk).clerk_core.wait_queue)
            try:
                yield ticket
            finally:
                ticket.leave()

    async def read_atomic(self, keys: list[bytes], timeout: float) -> dict[bytes, bytes | None]:
        """Read the values that the keys had at one moment, for the current caller. Raises CallFailed."""
        with as_call_failed(), self._pool.use(_login_of(PRINCIPAL.get())) as clerk:
            try:
                return await clerk.read_atomic(keys, timeout=_checked(timeout))
            except TransactionConflict as error:
                raise CallFailed(ErrorCode.LOCKED, f"its keys kept changing: {error}") from error

    async def read_small(self, keys: list[bytes], timeout: float) -> dict[bytes, bytes | None] | None:
        """Like `read_atomic`, but it returns None unless the values are small and there is a read fence."""
        with as_call_failed(), self._pool.use(_login_of(PRINCIPAL.get())) as clerk:
            internals = ClerkInternals(clerk)
            found = await internals.read_shared(set(keys), internals.deadline(_checked(timeout)))
            return None if found is None else {key: found[key] for key in keys}

    async def compare(self, body: Body, timeout: float) -> tuple[int, bytes]:
        """Check the expectations of a body without writes, for the current caller. Raises CallFailed."""
        with as_call_failed(), self._pool.use(_login_of(PRINCIPAL.get())) as clerk:
            try:
                return await ClerkInternals(clerk).transact(body, _checked(timeout))
            except (OutcomeUnknown, TransactionConflict) as error:  # A commit without writes has checked them.
                raise CallFailed(ErrorCode.LOCKED, f"its keys kept changing: {error}") from error

    async def watch(
        self,
        start: bytes,
        end: bytes,
        after: str,
        idle_seconds: float | None = None,
        previous: bool = False,
        reset: bool = True,
    ) -> AsyncIterator[Change | Reset | str]:
        """Stream the changes in a range to the current caller, and the current token after each `idle_seconds`
        without one. Raises CallFailed.
        """
        # The event `Synced` gives even a resumed watch of quiet keys a token that advances.
        with (
            self._stream_clerk() as clerk,
            clerk.watch(
                start=start, end=end, after=after or None, synced=True, previous=previous, reset=reset
            ) as changes,
        ):
            while True:
                event = await _next_event(changes, idle_seconds)
                if event is None:
                    yield changes.token or after  # The watch is idle, so send a heartbeat.
                elif not isinstance(event, Synced):
                    yield event

    async def history(
        self, start: bytes, end: bytes, since: float, allow_gaps: bool
    ) -> AsyncIterator[PastChange]:
        """Stream the retained changes in a range to the current caller. Raises CallFailed."""
        if not PRINCIPAL.get().can_forward:
            raise CallFailed(ErrorCode.DENIED, "the history comes from all groups: send a token with the call")
        with self._stream_clerk() as clerk:
            async for change in clerk.history(start=start, end=end, since=since, allow_gaps=allow_gaps):
                yield change

    @contextmanager
    def _stream_clerk(self) -> Iterator[AsyncShardClerk]:
        """Use the current caller's clerk for as long as the caller reads a stream. Raises CallFailed."""
        login = _login_of(PRINCIPAL.get())
        with as_call_failed():
            if not self._watches[login] and len(self._watches) >= self._max_watching_logins:
                users = len(self._watches)
                raise Busy(f"{users} users are already watching keys through this server: try another one")
            self._watches[login] += 1
            try:
                with self._pool.use(login) as clerk:
                    yield clerk
            finally:
                self._watches -= Counter([login])  # This also removes a count of zero.

    def _create_clerk(self, login: Login) -> AsyncShardClerk:
        dialer = self._dialer_of(None if login == ANONYMOUS else login)
        rng = Random(self.rng.getrandbits(128))
        clerk = AsyncShardClerk(self._controllers, limits=self.limits, dialer=dialer, rng=rng)
        core = ClerkInternals(clerk).clerk_core
        core.operations.disable_write_order()
        core.share_map(self.forwarder.shard_map)  # Every user may see all that routing needs.
        return clerk

    @contextmanager
    def _snapshot_clerk(self) -> Iterator[ClerkInternals]:
        """Use the current caller's clerk for a call on a snapshot. Raises CallFailed."""
        with as_call_failed(SNAPSHOT_ERROR_CODES), self._pool.use(_login_of(PRINCIPAL.get())) as clerk:
            try:
                yield ClerkInternals(clerk)
            except ValueError as error:  # The token is malformed, or a key lies outside the snapshot.
                raise CallFailed(ErrorCode.INVALID, str(error)) from error

    async def close(self) -> None:
        await self._pool.close()
        await self.forwarder.close()
