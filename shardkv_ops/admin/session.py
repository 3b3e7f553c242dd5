"""An administrator's connection to the controllers and, through the same dialer, to every replica."""

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from random import Random

from shardkv.shardctrler.client import NO_CHANGES, AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Change
from shardkv.wire.calls import Reason
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS
from shardkv.wire.status import Statuses, leader_among
from shardkv_ops.observe.collecting.outage import overview_or_outage
from shardkv_ops.observe.collecting.overview import Overview, fetch_controller_statuses, fetch_overview
from shardkv_ops.observe.diagnosing.departed import DepartedGroup, find_departed

# The delay before tracking the controllers' addresses. Most commands end sooner, and so make no extra call.
FOLLOW_AFTER_SECONDS = 1.0


@contextmanager
def rejected_certificate_as_outage() -> Iterator[None]:
    """Report a certificate that `shared/first_contact.py` has found rejected as a timeout would report it."""
    try:
        yield
    except AccessDenied as error:
        if error.reason is not Reason.CERTIFICATE_REJECTED:
            raise
        raise ControllerUnavailable(str(error), reason=error.reason) from None


class Session:
    """The connections of one administrative operation. `addresses` are those of the controllers."""

    def __init__(self, addresses: tuple[str, ...], dialer: TcpDialer) -> None:
        self.addresses, self.dialer = addresses, dialer
        self.controller = ControllerClient(self.addresses, self.dialer, Random())

    async def overview(
        self, timeout: float = 10.0, with_sizes: bool = True, may_be_brief: bool = False
    ) -> Overview:
        """Collect the shard map and every replica's status. `with_sizes` also requests the shards' sizes."""
        status_timeout = min(timeout, INTERACTIVE_TIMEOUT_SECONDS)
        current = self.controller.addresses
        addresses = [address for address in self.addresses if address in current] or current
        return await fetch_overview(
            self.controller,
            self.dialer,
            addresses,
            timeout=timeout,
            status_timeout=status_timeout,
            with_sizes=with_sizes,
            may_be_brief=may_be_brief,
        )

    async def controller_statuses(self, timeout: float) -> Statuses:
        """Collect the controllers' statuses, even if they have no majority. Raises ControllerUnavailable."""
        # Any controller serves this call, and then names the others. So no silent node delays the poll.
        await self.controller.changes(NO_CHANGES, 0.0, timeout)
        statuses = await fetch_controller_statuses(self.dialer, [self.controller.last_address])
        if leader_among(statuses.values()):
            return statuses
        # The given addresses may be the only names of the controllers that work from here.
        return await fetch_controller_statuses(self.dialer, self.addresses)

    async def diagnosis(self, timeout: float, may_be_brief: bool = False) -> Overview:
        """Like `overview`, but if the controllers fail, returns what the other processes report."""
        status_timeout = min(timeout, INTERACTIVE_TIMEOUT_SECONDS)
        fetching = self.overview(timeout, may_be_brief=may_be_brief)
        try:
            with rejected_certificate_as_outage():
                return await overview_or_outage(fetching, self.controller, self.dialer, timeout, status_timeout)
        except ControllerUnavailable as error:
            # The rest of the timeout would change nothing, so ask the other processes at once.
            failed: asyncio.Future[Overview] = asyncio.get_running_loop().create_future()
            failed.set_exception(error)
            return await overview_or_outage(failed, self.controller, self.dialer, 0.0, status_timeout)

    async def departed(self, gids: Collection[int], timeout: float) -> list[DepartedGroup]:
        """Return those of these groups that have left the map, and are running or still needed."""
        overview = await self.overview(timeout, with_sizes=False)
        found = await find_departed(overview, self.controller, self.dialer, timeout, gids)
        return [group for group in found if group.gid in gids]

    async def follow_controllers(self) -> None:
        """Keep the controllers' addresses up to date, for commands that run long, such as `backup archive`."""
        await asyncio.sleep(FOLLOW_AFTER_SECONDS)
        await ControllerClient(self.controller.address_list, self.dialer, Random()).follow_addresses()

    async def changes_between(self, before: int, after: int, timeout: float) -> list[Change]:
        """Return the changes that lead from configuration `before` to `after`. Raises ControllerUnavailable."""
        changes: list[Change] = []
        while before + len(changes) < after:
            since = before + len(changes)
            # A controller that lags behind replies as soon as it has applied the change.
            page = await self.controller.changes(since, timeout, timeout, limit=after - since)
            if not page:
                raise ControllerUnavailable(
                    f"no controller sent configuration {since + 1} within {timeout:g} s", has_replied=True
                )
            changes += page
        return changes
