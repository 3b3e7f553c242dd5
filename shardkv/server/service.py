"""The interface between a replica's dispatcher (`group.py`) and each of its services."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from shardkv.shardctrler.queries.visibility import KeyVisibility
from shardkv.wire.status import ReplicaStatus

# A handler maps the payload of a call to its whole reply, which begins with a `Code`. It may also raise
# MalformedFrame, DecodeError, ValueError, ViewGone or RaftError, which the dispatcher turns into rejections.
CallHandler = Callable[[bytes], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class StatusRequest:
    """What the caller of `kv.status` wants, and what it may see."""

    with_sizes: bool  # Whether to include the figures that a leader must read its engine for.
    visibility: KeyVisibility  # Which keys the status may show to this caller.
    is_brief: bool = False  # Whether to sum up most shards instead of listing them.


class Service:
    """One feature of a group's replica, such as watches. A subclass overrides only the methods that it needs.

    To add a service, put it into the list `services` in `group.py`. If it must react when an entry is applied
    or the replica's role changes, also give it a branch in `_on_state_change` there. This class has no hook for
    that, because calling every service on that hot path would be too slow.
    """

    def handlers(self) -> dict[str, CallHandler]:
        """The calls that this service serves, by method.

        Each needs a row in `wire/calls.py::TABLE`. The replica does not start if its handlers and that table
        differ (`check_streams` there).
        """
        return {}

    def status(self, request: StatusRequest) -> ReplicaStatus:
        """The fields that this service adds to the replica's status."""
        return ReplicaStatus()

    async def stop(self) -> None:
        """End this service's tasks, timers and waiting calls."""
