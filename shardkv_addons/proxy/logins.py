"""Verifies the logins of a proxy's clients, and keeps a reference-counted clerk for each.

    state of a login    its clerk
    unknown             There is none. A check needs only a dialer.
    unverified          It exists only while a connection holds it (`acquire`), so it displaces no other.
    verified            It also stays while it is idle, within `idle_seconds` and the limit of idle clerks.
    rejected            It is closed, even if connections hold it, so that it stops retrying the token.

None is the login of clients that have none, and is valid while access control is off. A verified login grants
no access to keys, because the groups check every operation. What the proxy answers by itself needs a check that
began after the request (`confirm`), so that no login outlives its removal. All clerks share the shard map and
the size limits, so a new one needs no controller, and connects only to the replicas that it uses.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from shardkv import Limits, Login, PermissionDenied, ShardKVError
from shardkv.client.core.limits import FRESH_SECONDS
from shardkv.shardctrler.cluster_probe import ClusterProbe, Verdict
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.tasks import cancel
from shardkv_addons.proxy.clerk import LoginClerk
from shardkv_addons.proxy.shared_calls import SharedCalls


@dataclass(frozen=True)
class LoginOptions:
    """The bounds and times of a proxy's logins."""

    # A clerk is closed after no connection has held it for this long.
    idle_seconds: float = 600.0
    # This many idle clerks stay in any case. They keep the shard map and the controllers' addresses current.
    min_idle: int = 16
    # This bounds the memory of idle clerks, and their polls of the controllers.
    max_idle: int = 2048
    # Besides one connection to each group, a clerk has about this many to nodes and controllers.
    further_connections: int = 3
    # The finding that access control is on or off, or that a user may write, is reused for this long.
    cache_seconds: float = 1.0
    # A wrong token is rejected for this long without a check, which costs the cluster two handshakes.
    rejection_seconds: float = 5.0
    # Beyond this number of rejected logins, the oldest is forgotten.
    max_rejections: int = 1024
    # This many unknown logins are checked at a time, because each check opens connections.
    max_checks: int = 32
    # A verified login waits this long for another check, and for the size limits. Then it goes ahead.
    recheck_seconds: float = 1.0
    # The backoff after a check that got no verdict.
    retry_seconds: float = 0.2
    # A rejected login's open operations have this long to end with their own errors.
    grace_seconds: float = 5.0
    # The interval between two searches for clerks that are idle or need a check.
    sweep_seconds: float = 2.0


OPTIONS = LoginOptions()


class NotVerified(Exception):
    """The cluster has neither accepted nor rejected a login in time."""


class Logins[C: LoginClerk]:
    """The logins of one proxy. The caller must release each clerk that a method returns."""

    def __init__(
        self,
        create_dialer: Callable[[Login | None], Dialer],
        create_clerk: Callable[[Dialer], C],
        probe: ClusterProbe,
        descriptors: int,
    ) -> None:
        """`descriptors` is the number of connections that idle clerks may have together."""
        self._create_dialer = create_dialer
        self._create_clerk = create_clerk
        self._probe = probe
        self._map = probe.shard_map
        self._descriptors = descriptors
        self._loop = asyncio.get_running_loop()
        self._clerks: dict[Login | None, C] = {}
        self._dialers: dict[C, Dialer] = {}  # It has exactly the clerks in `_clerks`.
        self._references = Counter[C]()
        self._idle_since: dict[C, float] = {}  # The oldest comes first.
        self._rejected_at: dict[Login | None, float] = {}  # The oldest comes first.
        self._grace_timers: dict[C, asyncio.TimerHandle] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._checks = SharedCalls[Login | None, int]()  # A login has one check at a time.
        self._write_checks = SharedCalls[C, str]()
        self._checks_begun = 0  # Checks are numbered from 1, in the order in which they begin.
        self._check_slots = asyncio.Semaphore(OPTIONS.max_checks)
        self._limits = Limits()
        self._limits_learned_at = -inf
        self._learning_limits = asyncio.Lock()

    def __len__(self) -> int:
        return len(self._clerks)

    # ---- Lending clerks

    async def log_in(self, login: Login | None, timeout: float) -> C | None:
        """Check a login, and return its clerk, or None if it is wrong. Raises NotVerified.

        If no server replies, the login's last verdict applies.
        """
        deadline = self._loop.time() + timeout
        try:
            async with asyncio.timeout_at(deadline):
                await self._verify(login)
        except TimeoutError:
            text = f"neither the controllers nor a group have verified the login within {timeout:g} s"
            raise NotVerified(text) from None
        if login in self._rejected_at:
            return None
        clerk = self.acquire(login)
        try:
            remaining = deadline - self._loop.time()
            await self._share_limits(clerk, min(OPTIONS.recheck_seconds, remaining / 2))
        except BaseException:
            self.release(clerk)
            raise
        return clerk

    def acquire_verified(self, login: Login | None) -> C | None:
        """The clerk of a login that has been verified at any time, or else None."""
        return self.acquire(login) if self._is_verified(login) else None

    def acquire(self, login: Login | None) -> C:
        """The clerk of a login, without a check."""
        clerk = self._clerks.get(login) or self._add(login, self._create_dialer(login))
        self._references[clerk] += 1
        self._idle_since.pop(clerk, None)
        return clerk

    def release(self, clerk: C) -> None:
        if clerk not in self._dialers:
            return  # Its login has been rejected, or the proxy is closed.
        self._references[clerk] -= 1
        if self._references[clerk]:
            return
        if self._is_verified(clerk.acts_for):
            self._idle_since[clerk] = self._loop.time()
            self._close_idle()
        else:
            self._remove(clerk)
            self._close(clerk)

    async def _share_limits(self, clerk: C, timeout: float) -> None:
        """Transactions need the limits in advance. Learning them takes a connection to every replica."""
        deadline = self._loop.time() + timeout
        with suppress(TimeoutError, ShardKVError):
            # After a restart, all users log in at once, and only the first needs those connections.
            async with asyncio.timeout_at(deadline) as wait_for_lock, self._learning_limits:
                remaining = deadline - self._loop.time()
                if self._loop.time() - self._limits_learned_at > FRESH_SECONDS and remaining > 0:
                    wait_for_lock.reschedule(None)  # The call has its own timeout.
                    self._limits = await clerk.limits(timeout=remaining)
                    self._limits_learned_at = self._loop.time()
        clerk.assume_limits(self._limits)

    # ---- Checking logins

    def _is_verified(self, login: Login | None) -> bool:
        return login in self._clerks and self._clerks[login].verified_at > -inf

    def _has_verdict(self, login: Login | None) -> bool:
        return self._is_verified(login) or login in self._rejected_at

    @property
    def is_cluster_open(self) -> bool:
        """Whether access control was off at the last check."""
        return self._is_verified(None)

    @property
    def is_login_required(self) -> bool:
        """Whether access control was on at the last check. Before the first verdict, neither property holds."""
        return None in self._rejected_at

    def _is_accepted_since(self, login: Login | None, checks_before: int) -> bool:
        return login in self._clerks and self._clerks[login].accepted_in > checks_before

    def _has_cached_verdict(self, login: Login | None) -> bool:
        """A user's acceptance is never reused, because the user may have been removed since."""
        now = self._loop.time()
        if (clerk := self._clerks.get(login)) is not None:
            return login is None and not clerk.needs_check and now - clerk.verified_at <= OPTIONS.cache_seconds
        max_age = OPTIONS.cache_seconds if login is None else OPTIONS.rejection_seconds
        return now - self._rejected_at.get(login, -inf) <= max_age

    async def _verify(self, login: Login | None) -> None:
        """Return once the login has a verdict."""
        if self._has_verdict(login) and not self._has_cached_verdict(login):
            await self.confirm(login)
        while not self._has_verdict(login):
            await self._check(login)
            if not self._has_verdict(login):
                await asyncio.sleep(OPTIONS.retry_seconds)

    async def confirm(self, login: Login | None, timeout: float = OPTIONS.recheck_seconds) -> bool:
        """Whether a server accepts the login now. It is False too if none replies in time."""
        checks_before = self._checks_begun
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._check(login)
        return self._is_accepted_since(login, checks_before)

    async def check_may_write(self, clerk: C) -> None:
        """Raise PermissionDenied if a server denies all writes of the login.

        This is for a command that may end without a write. The groups check each real write in any case.
        """
        if self._loop.time() < clerk.may_write_until:
            return
        if denial := await self._write_checks.join(clerk, partial(self._find_write_denial, clerk)):
            raise PermissionDenied(denial)

    async def _find_write_denial(self, clerk: C) -> str:
        """The text of the denial, or "" if the login may write, or no server replies in time."""
        if clerk not in self._dialers:
            return ""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(OPTIONS.recheck_seconds, clerk.timeout / 4)):
                if denial := await self._probe.write_denial(self._dialers[clerk]):
                    return denial
        clerk.may_write_until = self._loop.time() + OPTIONS.cache_seconds
        return ""

    async def _check(self, login: Login | None) -> None:
        """Wait for a check that begins after this call. All callers during a running one share the next."""
        checks_before = number = self._checks_begun
        while number <= checks_before:
            number = await self._checks.join(login, partial(self._run_check, login))

    async def _run_check(self, login: Login | None) -> int:
        """Returns the number of the check."""
        self._checks_begun += 1
        number = self._checks_begun
        if login in self._clerks:
            self._record(login, await self._probe.ask(self._dialers[self._clerks[login]]), number)
        elif not self._has_cached_verdict(login):
            async with self._check_slots:
                await self._check_unknown(login, number)
        return number

    async def _check_unknown(self, login: Login | None, number: int) -> None:
        """If the login is valid, its clerk takes over the dialer of the check."""
        dialer = self._create_dialer(login)
        clerk = None
        try:
            verdict = await self._probe.ask(dialer)
            if verdict is Verdict.ACCEPTED and login not in self._clerks:
                self.check_anonymous_soon()  # A new user suggests that access control is on by now.
                clerk = self._add(login, dialer)
                self._idle_since[clerk] = self._loop.time()
            self._record(login, verdict, number)
        finally:
            if clerk is None:
                self._close_in_background(dialer)

    def check_anonymous_soon(self) -> None:
        if None in self._clerks:
            self._clerks[None].needs_check = True

    def _record(self, login: Login | None, verdict: Verdict, number: int) -> None:
        if verdict is Verdict.UNKNOWN:
            return
        self._rejected_at.pop(login, None)
        if verdict is Verdict.DENIED:
            self._reject(login)
        elif (clerk := self._clerks.get(login)) is not None:
            clerk.verified_at = self._loop.time()
            clerk.accepted_in = number
            clerk.needs_check = False

    def _reject(self, login: Login | None) -> None:
        self._rejected_at[login] = self._loop.time()
        if len(self._rejected_at) > OPTIONS.max_rejections:
            del self._rejected_at[next(iter(self._rejected_at))]
        if (clerk := self._clerks.get(login)) is not None:
            clerk.is_rejected = True
            self._remove(clerk)
            self._grace_timers[clerk] = self._loop.call_later(OPTIONS.grace_seconds, self._close, clerk)

    # ---- Creating and closing clerks

    async def sweep_forever(self) -> None:
        """Close the clerks that have been idle for too long, or whose logins have become invalid."""
        while True:
            await asyncio.sleep(OPTIONS.sweep_seconds)
            self._close_idle()
            for login, clerk in list(self._clerks.items()):
                if clerk not in self._dialers:
                    continue  # It was removed during the check of another one.
                clerk.needs_check |= clerk.is_map_denied
                if clerk.needs_check:
                    await self._check(login)

    def _close_idle(self) -> None:
        groups = 0 if self._map.config is None else len(self._map.config.groups)
        capacity = min(OPTIONS.max_idle, self._descriptors // (groups + OPTIONS.further_connections))
        while len(self._idle_since) > OPTIONS.min_idle:
            oldest, idle_since = next(iter(self._idle_since.items()))
            if len(self._idle_since) <= capacity and self._loop.time() - idle_since < OPTIONS.idle_seconds:
                return
            self._remove(oldest)
            self._close(oldest)

    def _add(self, login: Login | None, dialer: Dialer) -> C:
        clerk = self._create_clerk(dialer)
        clerk.acts_for = login
        clerk.share_map(self._map)
        self._clerks[login] = clerk
        self._dialers[clerk] = dialer
        return clerk

    def _remove(self, clerk: C) -> None:
        del self._clerks[clerk.acts_for]
        del self._dialers[clerk]
        self._references.pop(clerk, None)
        self._idle_since.pop(clerk, None)

    def _close(self, clerk: C) -> None:
        cancel(self._grace_timers.pop(clerk, None))
        self._close_in_background(clerk)

    def _close_in_background(self, client: C | Dialer) -> None:
        closing = self._loop.create_task(client.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        for clerk in list(self._dialers):
            self._remove(clerk)
            self._close(clerk)
        for clerk in list(self._grace_timers):
            self._close(clerk)
        await asyncio.gather(*self._closing)
