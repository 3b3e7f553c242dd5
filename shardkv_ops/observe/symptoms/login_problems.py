"""Diagnoses processes that run, but reject a login, lack the cluster's secret, or have an invalid certificate.

Such a process must never be reported as dead: the advice for a dead process (restart it, replace its disk, give
its data up) does not help, and can destroy data.
"""

from collections.abc import Iterable

from shardkv.wire.calls import Reason, Rejection, certificate_fault
from shardkv.wire.security.renewal_advice import INVALID_CERTIFICATE_ADVICE, describe_invalid_certificate
from shardkv.wire.status import ReplicaStatus

# These three are shown in place of a replica's role.
WAITING_FOR_USERS = "waiting for users"
LOGIN_REJECTED = "login rejected"
INVALID_CERTIFICATE = "invalid certificate"
LOGIN_ADVICE = (
    "Give every process and command the cluster's --secret-file, or TLS files from the cluster's CA that are "
    "neither expired nor revoked"
)
REBUILD_ADVICE = (
    "Once every group has a leader, run `shardkv admin rebuild-map` with the cluster's --secret-file or a "
    "controller's certificate"
)


def has_users_in_doubt(rejection: Rejection | None) -> bool:
    """Whether a recovered controller has rejected us only because we are not an operator."""
    return rejection is not None and rejection.reason is Reason.USERS_IN_DOUBT


def has_invalid_certificate(rejection: Rejection | None) -> bool:
    """Whether it is we who have rejected the process, so that our own credentials are not to blame."""
    return rejection is not None and rejection.reason is Reason.INVALID_SERVER_CERTIFICATE


def has_expired_certificate(rejection: Rejection | None) -> bool:
    """Whether we have rejected the process because its certificate has expired."""
    if rejection is None or not has_invalid_certificate(rejection):
        return False
    return certificate_fault(rejection.text) == "has expired"


def login_advice(rejection: Rejection | None) -> str:
    """The remedy for a login problem. A process with a `secret_mismatch` has no rejection."""
    if has_users_in_doubt(rejection):
        return REBUILD_ADVICE
    return INVALID_CERTIFICATE_ADVICE if has_invalid_certificate(rejection) else LOGIN_ADVICE


def role_if_rejected(rejection: Rejection) -> str:
    """What to show as the role of a process that has rejected a request."""
    if has_invalid_certificate(rejection):
        return INVALID_CERTIFICATE
    is_waiting = rejection.reason in (Reason.USERS_NOT_LOADED, Reason.USERS_IN_DOUBT)
    return WAITING_FOR_USERS if is_waiting else LOGIN_REJECTED


def describe_rejection(rejection: Rejection) -> str:
    """Describe a process that has rejected a request. The text follows its address."""
    if rejection.reason is Reason.USERS_NOT_LOADED:  # A process with a wrong secret never gets the users.
        return (
            "is running, but cannot check logins yet: it is waiting for the users from the controllers. "
            "If this lasts, it cannot reach them or log in to them"
        )
    if has_users_in_doubt(rejection):
        return "is running, but was recovered, and admits only operators until the map is rebuilt"
    if has_invalid_certificate(rejection):
        return describe_invalid_certificate(certificate_fault(rejection.text))
    return f"is running, but rejects the login ({rejection})"


def secret_mismatch(status: ReplicaStatus, controllers: Iterable[ReplicaStatus | None]) -> str:
    """Why a process cannot log in to the controllers, by the ids of their secrets. Empty if it can.

    A caller without a login gets the status of such a process, so no rejection reveals the mismatch.
    """
    if status.secrets is None or status.certificates:  # With TLS, processes log in by certificate.
        return ""
    accepted = {secret for controller in controllers if controller for secret in controller.secrets or ()}
    if not accepted or not accepted.isdisjoint(status.secrets):
        return ""
    return "has a different secret than the controllers" if status.secrets else "runs without a secret"
