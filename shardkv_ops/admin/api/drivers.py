"""The bases of `ShardAdmin` and `AsyncShardAdmin`: they run a call in a `Session`, and translate its errors.

Each call has a session and connections of its own, as a command has. So no socket or sequence number is shared
between threads, event loops or forked processes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from shardkv.client import (
    BadRequest,
    ClerkClosed,
    Login,
    Operator,
    OutcomeUnknown,
    PermissionDenied,
    SessionExpired,
    Tls,
    Unavailable,
)
from shardkv.client._sync.driver import background_loop
from shardkv.client.core.requests import DEFAULT_TIMEOUT
from shardkv.client.core.runtime.waiting import LoopCall
from shardkv.client.endpoint import ClerkBase
from shardkv.shardctrler.client import AccessDenied, AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.upgrades import with_upgrade_hint
from shardkv_ops.admin.api.calls import with_argument_names
from shardkv_ops.admin.api.results import MapChangeRefused
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session

T = TypeVar("T")
Call = Callable[[Session, float], Awaitable[T]]  # The number is the timeout of each request.


@contextmanager
def public_errors() -> Iterator[None]:
    """Replace the errors of the controllers' client and of the commands by those that programs catch."""
    try:
        yield
    except AdminRefused as error:
        if error.kind == RejectionCode.SESSION_EXPIRED:
            raise SessionExpired(str(error)) from None
        raise MapChangeRefused(with_upgrade_hint(with_argument_names(str(error))), str(error.kind)) from None
    except Failed as error:
        if error.status == UNREACHABLE:
            raise Unavailable(str(error)) from None
        raise MapChangeRefused(str(error), str(error.kind)) from None
    except ControllerUnavailable as error:
        raise (OutcomeUnknown if error.is_outcome_unknown else Unavailable)(str(error)) from None
    except AccessDenied as error:
        raise PermissionDenied(str(error)) from None
    except BadQuery as error:
        raise BadRequest(with_upgrade_hint(str(error))) from None


class AdminBase(ClerkBase):
    """The connection settings of an admin."""

    def __init__(
        self,
        controllers: str | Sequence[str],
        timeout: float = DEFAULT_TIMEOUT,
        *,
        tls: Tls | None = None,
        login: Login | Operator | None = None,
    ) -> None:
        super().__init__(controllers, timeout, tls=tls, login=login)
        self._dialer = TcpDialer(tls=tls, login=login)  # Only its clones connect.
        self._addresses = self._controllers  # The controllers as of the last successful call.
        self._is_closed = False

    async def _in_session(self, call: Call[T]) -> T:
        if self._is_closed:
            raise ClerkClosed("the admin is closed")
        session = Session(self._addresses, self._dialer.clone())
        if self._addresses != self._controllers:
            session.controller.address_list.add_hints(self._controllers)
        session.dialer.lookup_seconds = self.timeout
        following = asyncio.create_task(session.follow_controllers())
        try:
            with public_errors():
                result = await call(session, self.timeout)
            self._addresses = session.controller.addresses
            return result
        finally:
            following.cancel()
            await session.dialer.close()


class AsyncAdminDriver(AdminBase):
    """Runs each call on the caller's event loop."""

    async def _run(self, call: Call[T]) -> T:
        return await self._in_session(call)


class AdminDriver(AdminBase):
    """Runs each call on the background thread of the blocking clerks."""

    def _run(self, call: Call[T]) -> T:
        running = LoopCall(background_loop(), partial(self._in_session, call))
        try:
            return running.start().result()
        except BaseException:
            running.cancel()  # After Ctrl-C, the call must take no further step.
            raise
