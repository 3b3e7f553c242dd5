"""The listeners of one process (main address, metrics and web page), and the setup of their authentication.

Each listener has its own share of the process's file descriptors. All write to the same audit log.
"""

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from importlib import import_module
from random import Random

from shardkv.access.authorizer import AccessControl
from shardkv.raft import Replica
from shardkv.shardctrler.client import (
    ControllerClient,
)
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.rpc.acceptor import DescriptorBudget
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handoff import HandoffReceiver
from shardkv.wire.rpc.handshake import Authenticator, FoundingId
from shardkv.wire.rpc.listener import Listener
from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.security.auth import Audit, NodeName, is_valid_for, node_names_in
from shardkv.wire.security.other_machines import other_machine_denial
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import BadCertificate, TlsFiles
from shardkv.wire.util.address import split_address
from shardkv.wire.util.extras import install_advice
from shardkv_ops.observe.collecting.controller_view import ControllerView
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.exporting.http import serve_http
from shardkv_ops.observe.exporting.metrics import Metrics, MetricsServer
from shardkv_ops.observe.live.view import HeatView, LiveView
from shardkv_ops.process.child import HANDOFF_VARIABLE
from shardkv_ops.process.directory.identity import RENUMBERING_ADVICE, CannotStart
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving.wiring import Server

log = logging.getLogger("shardkv.process.serving.listeners")

WEB_PAGE_MODULE = "shardkv_addons.web.server"  # The page is an add-on, so it is loaded by its name.
USERS_POLL_SECONDS = 0.5  # The interval of polling whether the users are known yet.
HEAT_SECONDS = 2.0  # The timeout for getting the heat map that the web page shows.

Stop = Callable[[], Awaitable[None]]
# Returns the TLS context for the next connection. It is None without TLS.
TlsContextFactory = Callable[[], ssl.SSLContext] | None


class Listeners:
    """The open listeners. They close in reverse order, because the web page uses the others."""

    def __init__(self, options: ProcessOptions, descriptors: DescriptorBudget, audit: Audit) -> None:
        self._options, self._descriptors, self._audit = options, descriptors, audit
        self._stops: list[Stop] = []

    async def open_main(self, listener: Listener, context: TlsContextFactory) -> None:
        """Open the listener for streams and gRPC. Raises CannotStart."""
        options = self._options
        address = options.listen or options.address
        host, port = split_address(address)
        if options.tls is None and not is_loopback(host):
            log.warning("listening on %s WITHOUT TLS: anyone on the network path can read the data", address)
        try:
            await listener.open(host, port, context)
        except OSError as error:
            if options.listen:
                option = "--listen"
            elif options.joins_as:
                option = "--join (this replica's own)"
            else:
                option = "--peers"
            failure = _cannot_listen(address, option, error)
            if error.errno == errno.EADDRNOTAVAIL:
                raise CannotStart(f"{failure}. {RENUMBERING_ADVICE}") from None
            raise failure from None
        self._stops.append(listener.close)
        log.info("listening on %s%s", address, " with TLS" if options.tls is not None else "")

    def open_handoff(self, listener: Listener, is_usable: Callable[[], bool]) -> None:
        """Take gRPC connections from the port of this process's node, if it has one. Raises CannotStart."""
        if self._options.handoff is None:
            return
        try:
            self._stops.append(HandoffReceiver(self._options.handoff, is_usable, listener.acceptor.adopt).close)
        except OSError as error:
            raise CannotStart(f"only a node may set {HANDOFF_VARIABLE}, so unset it: {error}") from None

    async def open_metrics(self, metrics: Metrics) -> None:
        """Open the listener for Prometheus, if one is configured. Raises CannotStart."""
        address = self._options.metrics
        if not address:
            return
        host, port = split_address(address)
        try:
            respond = MetricsServer(metrics.registry).respond
            stop = await serve_http(respond, host, port, self._descriptors.pages, self._audit)
        except OSError as error:
            raise _cannot_listen(address, "--metrics", error) from None
        self._stops.append(stop)

    async def open_page(
        self,
        server: Server,
        authorizer: AccessControl,
        dialer: TcpDialer,
        rng: Random,
        context: TlsContextFactory,
    ) -> None:
        """Open the listener for the web page, if one is configured. Raises CannotStart."""
        options = self._options
        if not options.web:
            return
        try:
            web = import_module(WEB_PAGE_MODULE)
        except ImportError:
            raise CannotStart(f"--web needs the package aiohttp: {install_advice('web')}") from None
        host, port = split_address(options.web)
        if options.tls is None and not is_loopback(host):
            log.warning(
                "the web page at %s is WITHOUT TLS: anyone on the network path can read the tokens that "
                "users enter",
                options.web,
            )
        client = ControllerClient(server.controllers, dialer, rng)
        assert isinstance(server, ControllerServer), "only `serve controller` has --web"
        view = ControllerView(client, dialer, lambda: server.machine.config, server.replica.voters)

        def denial_for(address: str) -> str:
            if self._is_page_open or not authorizer.is_open:
                return ""
            return other_machine_denial(address, "--web-open")

        async def fetch(with_sizes: bool) -> Overview:
            """For a browser, the cluster is also diagnosed while the controllers have no majority."""
            if not with_sizes:  # Only the history of the load needs this overview.
                return await view.overview(with_sizes=False)
            return await view.diagnosis()

        names = {
            socket.gethostname(),
            *options.web_names,
            *(split_address(at)[0] for at in (options.web, options.address)),
        }
        live = LiveView(options.cluster, fetch, authorizer.page_visibility, view.shard_counters)
        heat = HeatView(lambda: client.heat(HEAT_SECONDS), authorizer.page_visibility)
        page = web.Page(live, authorizer.page_rejection, names, denial_for, heat)
        try:
            stop = await web.open_page(page, host, port, context, self._descriptors.pages, self._audit)
        except OSError as error:
            raise _cannot_listen(options.web, "--web", error) from None
        self._stops.append(stop)
        log.info("serving the web page at %s://%s/", "http" if options.tls is None else "https", options.web)

    @property
    def _is_page_open(self) -> bool:
        """Whether the page serves other machines without access control. It may if the main port does."""
        options = self._options
        return options.web_open or (options.tls is None and _is_exposed(options.listen or options.address))

    def missing_protections(self, authorizer: AccessControl) -> list[str]:
        """Which of "TLS" and "access control" are missing although other machines can connect."""
        options = self._options
        has_tls = options.tls is not None
        is_main_exposed = _is_exposed(options.listen or options.address)
        is_page_exposed = _is_exposed(options.web)
        missing = []
        if not has_tls and (is_main_exposed or is_page_exposed):
            missing.append("TLS")
        if authorizer.is_open and (is_main_exposed or (is_page_exposed and self._is_page_open)):
            missing.append("access control")
        return missing

    async def warn_if_open(self, replica: Replica, authorizer: AccessControl) -> None:
        """Log one warning if access control is off and other machines can connect, as soon as that is known."""
        options = self._options
        address = options.listen or options.address
        while not authorizer.has_users or not replica.leader_address:
            await asyncio.sleep(USERS_POLL_SECONDS)
        if not authorizer.is_open or (options.tls is None and is_loopback(split_address(address)[0])):
            return
        clients = "has a certificate of the CA" if options.tls is not None else f"reaches {address}"
        log.warning(
            "access control is off: every client that %s may read and change everything (`shardkv admin "
            "access enable`)",
            clients,
        )

    async def close(self) -> None:
        stops, self._stops = self._stops, []
        for stop in reversed(stops):
            await stop()


def _is_exposed(address: str) -> bool:
    """Whether other machines can connect to a listener at this address. An empty one means no listener."""
    return bool(address) and not is_loopback(split_address(address)[0])


def _cannot_listen(address: str, option: str, error: OSError) -> CannotStart:
    return CannotStart(f"cannot listen on {address}, the address of {option}: {error.strerror or error}")


# ---- Authentication


def check_certificate(options: ProcessOptions) -> None:
    """Raise BadCertificate if the certificate is not for this process, since the others would reject it."""
    if options.tls is None:
        return
    certificate = options.tls.shown()
    if not is_valid_for(certificate, options.member):
        raise BadCertificate(
            f"certificate {options.tls.cert} is not for {options.member}: it needs the URI "
            f"{NodeName(options.cluster, options.gid, options.replica).uri} (`shardkv certs` puts it there)"
        )
    if any(name.covers(options.member) and name.group is None for name in node_names_in(certificate)):
        log.warning(
            "certificate %s is valid for every process of the cluster: a thief of its key can pose as any of "
            "them",
            options.tls.cert,
        )


def build_greeter(
    options: ProcessOptions, secrets: Secrets, authorizer: AccessControl, certificates: TlsFiles | None
) -> Authenticator:
    """Build the server side of the handshake."""
    addresses = {options.address, options.listen} - {""}

    def hashes() -> tuple[bytes, ...]:
        return certificates.certificate_hashes if certificates is not None else ()

    founding = FoundingId(options.founding)
    greeter = Authenticator(
        options.member, secrets, addresses, authorizer.user_verifier, hashes, authorizer.refresh, founding
    )
    if certificates is not None:
        greeter.on_dialled = certificates.record_dialled
    return greeter
