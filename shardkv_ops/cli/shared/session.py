"""Runs a coroutine with an admin `Session` that is configured from the command's options."""

import asyncio
from collections.abc import Awaitable, Callable

from shardkv.client.core.requests import DEFAULT_TIMEOUT
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import Credentials
from shardkv.wire.security.client_contexts import ClientContexts, RefreshingContexts
from shardkv.wire.util.platform import IS_POSIX, raise_open_file_limit
from shardkv_ops.admin.access.unconfirmed import require_enforced, unconfirmed_warning
from shardkv_ops.admin.session import Session, rejected_certificate_as_outage
from shardkv_ops.cli.shared.first_contact import fail_on_rejected_certificate
from shardkv_ops.cli.shared.options import find_controllers, find_login, find_tls, run_async
from shardkv_ops.cli.shared.output import print_line
from shardkv_ops.cli.shared.timeouts import is_timeout_default, timeout_of_command, wait_for_first_lookup


def load_tls() -> RefreshingContexts | None:
    """Load the command's TLS files, if it has any. Raises BadCertificate."""
    tls = find_tls()
    return None if tls is None else ClientContexts(tls)


def with_session[T](
    work: Callable[[Session], Awaitable[T]],
    login: Callable[[], Credentials] = find_login,
    controllers: str | None = None,
) -> T:
    """Open a session, run `work` with it on the background event loop, close it, and return the result.

    `controllers` overrides the command's own.
    """
    timeout, is_default = timeout_of_command(), is_timeout_default()

    async def run(session: Session) -> T:
        if is_default:
            await wait_for_first_lookup(session.dialer, session.addresses, timeout)
        fail_on_rejected_certificate(session.controller, find_tls(), waits_for_renewal=not is_default)
        with rejected_certificate_as_outage():
            return await work(session)

    return run_async(lambda: in_session(controllers, run, login, lookup_seconds=timeout))


def warn_of_unconfirmed(session: Session) -> None:
    """Name the processes that may not enforce the session's change of the accounts.

    Raises Failed if the change takes away a permission, and a whole group may not enforce it.
    """
    require_enforced(session.controller)
    if warning := unconfirmed_warning(session.controller):
        print_line(f"shardkv: {warning}", err=True)


async def in_session[T](
    controllers: str | None,
    work: Callable[[Session], Awaitable[T]],
    login: Callable[[], Credentials] = find_login,
    tls: Callable[[], RefreshingContexts | None] = load_tls,
    lookup_seconds: float = DEFAULT_TIMEOUT,
) -> T:
    """Like `with_session`, on the running event loop. A host's first lookup may take `lookup_seconds`."""
    if IS_POSIX:
        raise_open_file_limit()  # A session may connect to every replica.
    who = login()
    session = Session(find_controllers(controllers), TcpDialer(tls=tls(), login=who))
    session.dialer.lookup_seconds = lookup_seconds
    following = asyncio.create_task(session.follow_controllers())
    try:
        return await work(session)
    finally:
        following.cancel()
        await session.dialer.close()
