"""Describes the processes that have not confirmed a change of users, quotas or revocations."""

from __future__ import annotations

from shardkv.shardctrler.client import ControllerClient


def unconfirmed_warning(controller: ControllerClient) -> str:
    """The warning about the client's last change of the accounts, or an empty string if all enforce it."""
    if not controller.unconfirmed:
        return ""
    return (
        f"the change is made, but is not confirmed by {', '.join(controller.unconfirmed)}. A process uses the "
        "earlier users and permissions until it reaches the controllers: see `shardkv status`"
    )
