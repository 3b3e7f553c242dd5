"""The real resources that `run.py` opens for a process, and from which the process is assembled."""

from dataclasses import dataclass

from shardkv.raft import TcpTransport
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import Credentials
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import TlsFiles
from shardkv_ops.observe.exporting.metrics import Metrics
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving.wiring import Interfaces, Settings


@dataclass(frozen=True, slots=True)
class Resources:
    """The configuration, the credentials and the outgoing connections of one process."""

    options: ProcessOptions
    # These two are all that a server itself gets, as in the simulator.
    interfaces: Interfaces
    settings: Settings
    # These are the transport and the dialer in `interfaces`, with their real types.
    transport: TcpTransport
    dialer: TcpDialer
    secrets: Secrets
    certificates: TlsFiles | None  # It is None without TLS.
    metrics: Metrics

    def dial_as(self, login: Credentials) -> TcpDialer:
        """A new dialer that logs in as a gRPC caller, and not as this process."""
        return TcpDialer(self.options.cluster, self.certificates, login, self.dialer.founding)
