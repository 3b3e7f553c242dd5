"""The problems of a process's TLS files, as `status` shows them for replicas and nodes."""

from collections.abc import Iterator

from shardkv.wire.security.renewal_advice import describe_expiry, expiry_warnings
from shardkv.wire.status import Certificates
from shardkv_ops.observe.symptoms.phrases import Phrase, Quotation


def tls_problems(files: Certificates, now: float) -> Iterator[str]:
    """Describe files that are unusable or expire soon. Each text is worded to follow the process's address.

    `now` is the Unix time in seconds by that process's clock.
    """
    if files.problem:
        text = (
            f"cannot use its new TLS files, so the old ones stay in use: {files.problem}. "
            "Correct or renew its TLS files"
        )
        yield Phrase(text, ["unusable", Quotation(files.problem)])
    if files.defect:
        text = f"uses TLS files that its peers or clients reject: {files.defect}"
        yield Phrase(text, ["rejected", Quotation(files.defect)])
    for warning in expiry_warnings(files, now):
        text = f"has a {warning.what} that {describe_expiry(warning.expires_at, now)}: {warning.advice}"
        yield Phrase(text, [warning.what, warning.expires_at <= now, warning.advice])
