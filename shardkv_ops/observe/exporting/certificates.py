"""The metrics of a process's TLS files, which replicas and proxies export alike."""

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from shardkv.wire.security.tls import TlsFiles


def certificate_metrics(certificates: TlsFiles) -> Iterator[Metric]:
    status = certificates.status()
    yield GaugeMetricFamily(
        "shardkv_certificate_expiry_time_seconds",
        "Earliest expiry time in the TLS certificate's chain",
        status.expires_at,
    )
    if status.revocations_until is not None:
        yield GaugeMetricFamily(
            "shardkv_revocation_list_expiry_time_seconds",
            "Expiry time of the revocation list, after which no certificate is accepted",
            status.revocations_until,
        )
    yield GaugeMetricFamily(
        "shardkv_certificate_warning_time_seconds",
        "Time from which the TLS certificate, one of its CAs or a revocation list is overdue for renewal",
        min(expiry.warn_at for expiry in status.expiries),
    )
    yield CounterMetricFamily(
        "shardkv_certificate_reloads", "Reloads of changed TLS files", certificates.reloads
    )
    yield GaugeMetricFamily(
        "shardkv_certificate_files_broken",
        "1 while the TLS files cannot be used",
        float(bool(status.problem or status.defect)),
    )
