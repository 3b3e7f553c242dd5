"""Diagnoses processes that run, but reject a login or do not share the cluster's secret.

Such a process must never be reported as dead: the advice for a dead process (restart it, replace its disk, give
its data up) does not help, and can destroy data.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

LOGIN_REJECTED = "login rejected"  # shown in place of a replica's role
LOGIN_ADVICE = "Give every process and command the cluster's --secret-file, or TLS files from the cluster's CA"


def secret_mismatch(status: Mapping[str, Any], controllers: Iterable[Mapping[str, Any] | None]) -> str:
    """Why a process cannot log in to the controllers, by the ids of their secrets. Empty if it can.

    A caller without a login gets the status of such a process, so no rejection reveals the mismatch.
    """
    if "secrets" not in status or "certificates" in status:  # with TLS, processes log in by certificate
        return ""
    accepted = {secret for controller in controllers if controller for secret in controller.get("secrets", ())}
    if not accepted or not accepted.isdisjoint(status["secrets"]):
        return ""
    return "has a different secret than the controllers" if status["secrets"] else "runs without a secret"
