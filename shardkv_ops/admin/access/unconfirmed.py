"""Describes the processes that have not confirmed a change of users, quotas or revocations."""

from shardkv.shardctrler.client import ControllerClient
from shardkv_ops.admin.errors import Failed

NOT_ENFORCED = "NotEnforced"  # The kind of the error.


def not_enforced(text: str) -> Failed:
    """The error of a command that has made its change, while the old access may still work."""
    return Failed(text, kind=NOT_ENFORCED)


def require_enforced(controller: ControllerClient) -> None:
    """Raise Failed if a group may still grant a permission that the client's last change has taken away."""
    if controller.unconfirmed_groups:
        groups = ", ".join(f"group {gid}" for gid in controller.unconfirmed_groups)
        raise not_enforced(
            f"the change is made, but the old permissions may still work in {groups}, where no majority with a "
            f"leader has confirmed it (not confirmed by {', '.join(controller.unconfirmed)}). `shardkv status` "
            "shows why. Repeat the command once that is solved"
        )


def unconfirmed_warning(controller: ControllerClient) -> str:
    """The warning about the client's last change of the accounts, or an empty string if all enforce it."""
    if not controller.unconfirmed:
        return ""
    return (
        f"the change is made, but is not confirmed by {', '.join(controller.unconfirmed)}. A process uses the "
        "earlier users and permissions until it hears from its group: see `shardkv status`"
    )
