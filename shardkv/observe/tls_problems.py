"""The problems of a process's TLS files, as `status` shows them for replicas and nodes."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime

from shardkv.wire.security.renewal_advice import LIST_ADVICE, WARNING_DAYS, certificate_advice
from shardkv.wire.status import Certificates
from shardkv.wire.util.text import plural

REVOCATION_LIST_DAYS = 1  # A revocation list that expires within this time is a problem.


def tls_problems(files: Certificates, now: float) -> Iterator[str]:
    """Describe files that are unusable or expire soon. Each text is worded to follow the process's address.

    `now` is the Unix time in seconds by that process's clock.
    """
    if files.problem:
        yield (
            f"cannot use its new TLS files, so the old ones stay in use: {files.problem}. "
            "Correct or renew its TLS files"
        )
    if files.defect:
        yield f"uses TLS files that its peers or clients reject: {files.defect}"
    for name, expires_at, min_days, advice in (
        (
            "TLS certificate or its CA",
            files.expires_at,
            WARNING_DAYS,
            certificate_advice(files.expiring_ca),
        ),
        ("revocation list", files.revocations_until, REVOCATION_LIST_DAYS, LIST_ADVICE),
    ):
        if not expires_at:
            continue
        days = (expires_at - now) / 86_400
        if days < min_days:
            expiry = "has EXPIRED" if days <= 0 else f"expires in {plural(round(days), 'day')},"
            yield f"has a {name} that {expiry} on {datetime.fromtimestamp(expires_at, UTC):%Y-%m-%d}: {advice}"
