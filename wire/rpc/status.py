"""Fetches the status document of a replica, for callers that treat every failure alike."""

from contextlib import suppress
from typing import Any

from shardkv.wire.calls import Code, Dialer, Unreachable, parse_reply
from shardkv.wire.util.bounded_json import parse_json


async def fetch_status(
    dialer: Dialer, address: str, method: str, payload: bytes, timeout: float
) -> dict[str, Any] | None:
    """Return the replica's status, or None if it is unreachable, rejects the call, or sends something else."""
    with suppress(Unreachable, ValueError):
        code, body = parse_reply(await dialer.call(address, method, payload, timeout))
        if code is Code.OK and isinstance(status := parse_json(body), dict):
            return status
    return None
