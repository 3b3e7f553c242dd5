"""The interface between a controller's dispatcher (`server.py`) and each of its services."""

from collections.abc import Awaitable, Callable

# A handler maps the payload of a call to its whole reply, which begins with a `Code`. It may also raise
# DecodeError, ValueError or RaftError, which the dispatcher turns into rejections.
CallHandler = Callable[[bytes], Awaitable[bytes]]


class Service:
    """One feature of a controller, such as the balancer. A subclass overrides only the methods that it needs.

    To add a service, put it into the list `services` in `server.py`.
    """

    def handlers(self) -> dict[str, CallHandler]:
        """The calls that this service serves, by method. Each needs a row in `wire/calls.py::TABLE`."""
        return {}

    def on_replica_step(self) -> None:
        """Called whenever the replica's role or its state may have changed."""

    async def stop(self) -> None:
        """End this service's tasks."""
