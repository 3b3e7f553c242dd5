"""A command's timeout, and the allowance for a slow name server if the user has given none.

The first name may lead to a node, which names a controller, which names the replicas. These lookups cannot
overlap, and with a dead first name server each takes 5 s. So a default timeout begins only after the first
lookup. A timeout that the user has given includes all lookups.
"""

import asyncio
from collections.abc import Sequence

import click
from click.core import ParameterSource

from shardkv.client.core.requests import DEFAULT_TIMEOUT
from shardkv.shardctrler.client import ControllerUnavailable, no_result_text
from shardkv.wire.calls import Reason
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.lookups import needs_lookups
from shardkv.wire.rpc.resolver import NO_REPLY
from shardkv.wire.util.address import host_of
from shardkv.wire.util.tasks import cancel


def timeout_of_command() -> float:
    """The --timeout of the running command, or that of most commands if it has no such option."""
    context = click.get_current_context(silent=True)
    timeout: float | None = context.params.get("timeout") if context else None
    return timeout or DEFAULT_TIMEOUT


def is_timeout_default() -> bool:
    """Whether a command is running, and its user has given no timeout."""
    context = click.get_current_context(silent=True)
    return context is not None and context.get_parameter_source("timeout") in (None, ParameterSource.DEFAULT)


async def wait_for_first_lookup(dialer: Dialer, controllers: Sequence[str], timeout: float) -> float:
    """Wait until the lookup of any of these addresses has ended, and return the seconds that it took.

    Raises ControllerUnavailable.
    """
    resolver = dialer.resolver
    if resolver is None or not needs_lookups(dialer, controllers):
        return 0.0
    clock = asyncio.get_running_loop().time
    began = clock()
    waits = [asyncio.create_task(resolver.wait_for_first_lookup(host_of(at), timeout)) for at in controllers]
    try:
        ended, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        cancel(*waits)
    if not any(wait.result() for wait in ended):
        tried = f"{', '.join(controllers)}: {NO_REPLY}"
        text = f"{no_result_text(has_replied=False)} within {timeout:g} s ({tried})"
        raise ControllerUnavailable(text, tried=tried, reason=Reason.LOOKUP_FAILED)
    return clock() - began
