"""The checks of `node --install` on TLS files. They are those of a running process (`certificate_checks.py`),
so that the command copies no files that the node would then reject.
"""

import time
from contextlib import suppress

from shardkv.access.accounts import ACCOUNTS, AccountsFollower
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.certificate_checks import DefectKind, Holder, continuity_defect, server_defect
from shardkv.wire.security.tls import BadCertificate, Tls, TlsFiles
from shardkv_ops.node.checks import cluster_of
from shardkv_ops.node.options import SupervisorOptions
from shardkv_ops.observe.collecting.node_reports import fetch_node_report
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.process.directory.identity import CannotStart


class TlsInstallation:
    """The replacement of a node's `installed` TLS files, which may not exist, by the `given` ones."""

    def __init__(self, options: SupervisorOptions, given: Tls, installed: Tls) -> None:
        """Raises BadCertificate."""
        self._options = options
        self._holder = Holder.node(cluster_of(given), options.host)
        self._given = TlsFiles(given)
        self._installed: TlsFiles | None = None
        with suppress(BadCertificate):
            self._installed = TlsFiles(installed)

    @property
    def has_installed_expired(self) -> bool:
        return self._installed is not None and self._installed.status().expires_at <= time.time()

    def check_files(self) -> str:
        """Raise CannotStart or BadCertificate if others would reject the files. Returns a warning, if any."""
        self._given.check_revocation_lists()
        defect = server_defect(self._given.presented, self._holder, self._stored_revocations())
        if defect is None:
            return ""
        if defect.kind is DefectKind.EXPIRED:
            raise CannotStart(
                f"certificate {self._given.tls.cert} or its CA has expired by this machine's clock: repeat "
                "`shardkv certs` and copy all files of the node's folder, or renew it at your own CA"
            )
        # A cluster without gRPC clients may always have had such certificates, and must be able to renew them.
        if defect.kind is DefectKind.GRPC and self._installed_defect_kind() is DefectKind.GRPC:
            return defect.text
        raise CannotStart(defect.text)

    async def check_running_node(self, dialer: Dialer) -> None:
        """Raise CannotStart if the running node would keep the installed files."""
        if self._installed is None:
            return
        report = await fetch_node_report(dialer, self._options.address(), OPTIONS.call_seconds)
        dialled = report.dialled_hosts if report is not None else []
        old, new = self._installed.presented, self._given.presented
        defect = continuity_defect(old, new, self._holder, self._stored_revocations(), dialled)
        if defect:
            raise CannotStart(f"{defect} (`systemctl stop shardkv-node`, then repeat this command)")

    def _installed_defect_kind(self) -> DefectKind | None:
        defect = None if self._installed is None else server_defect(self._installed.presented, self._holder)
        return None if defect is None else defect.kind

    def _stored_revocations(self) -> set[bytes]:
        """The ids of the revoked certificates in the node's copy of the users."""
        try:
            stored = (self._options.data / ACCOUNTS).read_bytes()
        except OSError:
            return set()
        return set(AccountsFollower(stored, _store_nothing, secured=True).revoked)


async def _store_nothing(contents: bytes) -> None:
    """The file belongs to the node, which may be running."""
