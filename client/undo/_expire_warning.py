"""The warning that an undo does not revert a mistaken `expire`. This module is pure.

The change log has no record of an `expire`. So an undo cannot tell when a key got the TTL that it has now, or
that it had before its first write in the period.
"""

from __future__ import annotations

from shardkv.client.requests import quoted


def ttl_finding(key: bytes) -> str:
    """Describe a key that a mistaken `expire` may have doomed."""
    return f"Keys such as {quoted(key)} have a TTL, or have expired"


def expire_warning(finding: str) -> str:
    """Build the warning from the result of the search for such keys."""
    return (
        f"{finding}. An `expire` in the period is not undone, because TTL changes are not logged: "
        "if the mistake may include one, check the TTLs yourself"
    )
