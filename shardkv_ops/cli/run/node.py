"""The command `node`, which runs the supervisor of one machine, or installs it as a service."""

import asyncio
import os
import sys
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from shardkv.raft import StorageError
from shardkv.wire.rpc.acceptor import TooFewDescriptors
from shardkv.wire.security.tls import Tls
from shardkv.wire.util.address import bare_host, single_address, split_address, split_addresses
from shardkv.wire.util.extras import install_advice
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared import server_options as server
from shardkv_ops.cli.shared.common import NonEmptyPath, handle_errors, output_option, parsed_with
from shardkv_ops.cli.shared.options import given_tls, tls_options
from shardkv_ops.cli.shared.output import print_result, warn
from shardkv_ops.node import systemd
from shardkv_ops.node.data_directory import HERE
from shardkv_ops.node.options import SupervisorOptions, default_cache_mb, default_slots, ports_of
from shardkv_ops.node.supervisor import supervise
from shardkv_ops.observe.exporting.log_output import configure
from shardkv_ops.observe.symptoms.pods import NAMESPACE_VARIABLE, POD_VARIABLE
from shardkv_ops.process.directory.identity import CannotStart
from shardkv_ops.process.file_names import LOG_FILE

# These options are passed on to all processes, to the groups' replicas, and to the controller.
FOR_ALL = ("reserve-mb", "read-lease", "replace-leader", "log-format", "log-level")
FOR_GROUPS = ("max-key-bytes", "max-value-bytes", "scrub-rate", "cache-mb")
FOR_CONTROLLER = ("web-host", "web-open")


def _parse_listen(value: str) -> tuple[str, int]:
    """The host and the port, which is 0 if it is omitted. Raises ValueError."""
    if "]:" in value or value.count(":") == 1:
        return split_address(single_address(value))
    return bare_host(value), 0


def _check_listen(value: str | None) -> str | None:
    """Validate --listen, but keep its text, which --install writes to the settings. Raises ValueError."""
    if value:
        _parse_listen(value)
    return value


@click.command(context_settings={"auto_envvar_prefix": "SHARDKV_NODE"})
@click.option(
    "--address",
    callback=parsed_with(bare_host),
    required=True,
    metavar="HOST",
    help="Host name or IP address at which clients and other nodes reach this machine. It is permanent, like "
    "--port, so prefer a name, whose IP address may change.",
)
@click.option(
    "--listen",
    callback=parsed_with(_check_listen),
    metavar="HOST[:PORT]",
    help="Address to listen on, if it differs from --address, as behind NAT or in a container. It applies to "
    "all of the node's ports, which begin at PORT or else at --port.",
)
@click.option(
    "--join",
    callback=parsed_with(split_addresses),
    required=True,
    metavar="HOST:PORT,…",
    help="Addresses of the first nodes, or of any nodes of a running cluster.",
)
@click.option(
    "--data",
    type=NonEmptyPath(path_type=Path, file_okay=False),
    required=True,
    help="Directory for the data of all replicas on this machine.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    default=7400,
    show_default=True,
    help="The node's own port, and the first of its 19 + 4 × slots ports.",
)
@click.option("--zone", default="", help="Failure domain of this machine, such as a rack or availability zone.")
@click.option(
    "--slots",
    type=click.IntRange(1, 1024),
    help="Number of group replicas for this machine. By default one for each core but one, and at most one "
    "for each GB of memory.",
)
@click.option(
    "--secret-file",
    envvar=["SHARDKV_NODE_SECRET_FILE", "SHARDKV_SECRET_FILE"],
    type=NonEmptyPath(path_type=Path, exists=True, dir_okay=False),
    help="File with the cluster's secret, for a cluster without TLS.",
)
@tls_options
@click.option(
    "--no-metrics/--metrics", help="Open no ports for Prometheus, or for the checks of load balancers."
)
@click.option("--web/--no-web", help="Serve the web page at --port + 2 while this node has a controller.")
@server.web_host_option
@server.web_open_option
@server.reserve_mb_option
@server.max_key_bytes_option
@server.max_value_bytes_option
@server.scrub_rate_option
@click.option(
    "--cache-mb",
    type=server.CACHE_MB,
    help="Memory in MiB with which each replica caches data from disk. The default sets 512 MiB of the "
    "machine's memory aside, divides the remainder by --slots, subtracts 512 MiB, and takes a quarter of the "
    "result, but at least 64.",
)
@server.read_lease_option
@server.replace_leader_option
@server.log_format_option
@server.log_level_option
@server.config_option
@click.option(
    "--install/--no-install",
    allow_from_autoenv=False,
    help="Install and start the systemd service shardkv-node with these options, and exit. Needs root.",
)
@output_option
@handle_errors
def node(install: bool, output: str, **given: Any) -> None:
    """Run this machine's share of a cluster, until SIGTERM.

    The node starts, restarts and stops the replicas that the controllers assign to it. Start at least three
    nodes, and run `shardkv init` once. Later nodes join by themselves. A node that other machines can reach
    needs TLS or a secret. Every option can also be set in a TOML file (--config) or in the environment: --zone
    as SHARDKV_NODE_ZONE. In Kubernetes, set POD and NAMESPACE, so that `status` prints commands for this pod.

    --install creates the user shardkv, copies the TLS files and the secret to /etc/shardkv/node/, and writes
    the options to /etc/shardkv/node.toml. Repeat it to change options, or to renew the certificate, also after
    it has expired. It changes nothing if peers or clients would reject the TLS files. If you give only
    --config /etc/shardkv/node.toml and new files for its --tls-… options, it keeps that file and the unit as
    they are, and does not restart the node, unless the path of Python or of --data has changed.

    A running node and its replicas load changed TLS files only if the certificate is valid now, is not revoked,
    allows serverAuth and clientAuth, suits gRPC, and names the cluster and --address. A restart is needed for
    a certificate that drops a host name which clients have used, or whose CA the node has not trusted so far.

    \b
    Example:
      shardkv node --address 10.0.0.1 --join 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 \\
        --data /var/lib/shardkv --secret-file data/secret
    """
    if sys.platform != "linux":
        raise Failed("`shardkv node` needs Linux: on this machine, use `shardkv up`")
    # The replicas would fail one by one, and the planner would try to replace them.
    extra_by_package = {"rocksdict": "server", "grpc": "server"}
    if given["web"]:
        extra_by_package["aiohttp"] = "web"
    for package, extra in extra_by_package.items():
        if find_spec(package) is None:
            raise Failed(f"this command needs the package {package}: {install_advice(extra)}")
    settings = _settings(given)
    tls = given_tls()
    files = {name: getattr(tls, name) for name in tls.files()} if tls is not None else {}
    slots = given["slots"] or default_slots()
    listen, listen_port = _parse_listen(given["listen"]) if given["listen"] else ("", 0)
    options = SupervisorOptions(
        host=given["address"],
        port=given["port"],
        listen=listen,
        listen_offset=listen_port - given["port"] if listen_port else 0,
        join=given["join"],
        data=given["data"].absolute(),
        slots=slots,
        zone=given["zone"],
        # Links stay unresolved, because a renewal may redirect them.
        tls=Tls(**{name: path.absolute() for name, path in files.items()}) if files else None,
        secret_file=given["secret_file"] and given["secret_file"].absolute(),
        has_metrics=not given["no_metrics"],
        has_web=given["web"],
        reserve_bytes=given["reserve_mb"] << 20,
        unit=systemd.own_unit(),
        pod=os.environ.get(POD_VARIABLE, ""),
        namespace=os.environ.get(NAMESPACE_VARIABLE, ""),
        controller_arguments=_arguments(settings, FOR_ALL + FOR_CONTROLLER),
        group_arguments=_arguments({"cache-mb": default_cache_mb(slots)} | settings, FOR_ALL + FOR_GROUPS),
    )

    def on_ready() -> None:
        configure(given["log_format"], given["log_level"], HERE / LOG_FILE)  # The directory is locked by now.
        systemd.notify_ready()

    try:
        if install:
            is_renewal = _is_renewal(settings)
            warning = asyncio.run(systemd.check_installation(options, is_renewal=is_renewal))
            if warning:
                warn(f"shardkv: {warning}")
            tls_settings = {f"tls-{name}": path for name, path in files.items()}
            systemd.NODE.install(options.data, settings | tls_settings, is_renewal=is_renewal)
            if is_renewal and (outdated := systemd.NODE.describe_outdated_unit(options.data)):
                warn(f"shardkv: {outdated}")
            ports = ports_of(options.describe(None))
            line = f"the service {systemd.NODE.name} runs, and uses the ports {ports[0]} to {ports[-1]}"
            print_result(output, {"ok": True, "first_port": ports[0], "last_port": ports[-1]}, line)
        else:
            configure(given["log_format"], given["log_level"], options.data / LOG_FILE)
            asyncio.run(supervise(options, on_ready))
    except (CannotStart, StorageError, TooFewDescriptors) as error:
        raise Failed(str(error), kind=error.kind) from None


def _settings(given: Mapping[str, Any]) -> dict[str, object]:
    """The options that do not have their default, as the file of --config would have them."""
    context = click.get_current_context()
    settings: dict[str, object] = {}
    for parameter in context.command.params:
        name = str(parameter.name)
        value = given.get(name)
        if value is None or context.get_parameter_source(name) == ParameterSource.DEFAULT:
            continue
        option = parameter.opts[0].removeprefix("--")
        settings[option] = str(value.absolute()) if isinstance(value, Path) else value
    return settings


def _is_renewal(settings: Mapping[str, object]) -> bool:
    """Whether the command line only replaces TLS files whose copies the installed options name already."""
    context = click.get_current_context()
    config = context.meta.get(server.CONFIG_PATH)
    if config is None or config.resolve() != systemd.NODE.config.resolve():
        return False
    has_new_files = False
    for parameter in context.command.params:
        name, option = str(parameter.name), parameter.opts[0].removeprefix("--")
        source = context.get_parameter_source(name)
        if source not in (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT):
            continue
        if option in settings:
            return False
        if option.startswith("tls-"):
            if context.lookup_default(name) != str(systemd.NODE.credentials / systemd.COPIES[option]):
                return False
            # The variables alone show no intent to renew, because an upgrade may run in a shell that has them.
            has_new_files |= source is ParameterSource.COMMANDLINE
    return has_new_files


def _arguments(settings: Mapping[str, object], names: tuple[str, ...]) -> tuple[str, ...]:
    """Format those of the settings that are in `names` as options for `shardkv serve`."""
    arguments = []
    for name, value in settings.items():
        if name not in names:
            continue
        values = value if isinstance(value, tuple) else (value,)  # A repeated option has a tuple.
        for each in values:
            if each is True:
                arguments.append(f"--{name}")
            elif each is not False:
                arguments.append(f"--{name}={each}")
    return tuple(arguments)
