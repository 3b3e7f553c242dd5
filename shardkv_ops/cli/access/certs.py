"""The command `certs`, which creates a certificate authority (CA), and certificates signed by it."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from shardkv.wire.security.auth import NodeName
from shardkv.wire.security.renewal_advice import AUTHORITY_DAYS, WARNING_DAYS
from shardkv.wire.util.address import bare_host
from shardkv.wire.util.extras import install_advice
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared.common import (
    NonEmptyPath,
    Number,
    PrintableText,
    handle_errors,
    output_option_with,
    parse_nodes,
    parsed_with,
)
from shardkv_ops.cli.shared.output import print_result, warn

if TYPE_CHECKING:
    from shardkv_ops.process.certificates import Authority

DEFAULT_HOSTS = ("127.0.0.1", "localhost")


def _check_file_name(context: click.Context, parameter: click.Parameter, value: str) -> str:
    """Reject a name that leaves the directory, or that matches the CA's files in any letter case."""
    if value.lower() in ("ca", ".", "..") or "/" in value:
        raise click.BadParameter(
            f"{value!r} cannot name the files: the CA has ca.pem and ca.key, and / separates directories"
        )
    return value


def _parse_hosts(values: Sequence[str]) -> tuple[str, ...]:
    """Validate host names, each of which may begin with the wildcard `*.`."""
    hosts = []
    for value in values:
        wildcard = "*." if value.startswith("*.") else ""
        hosts.append(wildcard + bare_host(value.removeprefix(wildcard)))
    return tuple(hosts)


def _renew_authority(authority: Authority, ca_days: int | None) -> None:
    """Renew a CA that has expired. With --ca-days, also renew one of which `status` warns."""
    advice = f"give {authority.certificate} to all nodes and clients"
    if authority.renew_if_expired(ca_days or AUTHORITY_DAYS):
        warn(f"shardkv: the expired CA is renewed: {advice}")
    elif ca_days is None:
        return
    elif ca_days > WARNING_DAYS and authority.renew_if_expired(ca_days, within_days=WARNING_DAYS):
        warn(f"shardkv: the CA is renewed: {advice}")
    else:
        warn(
            f"shardkv: {authority.certificate} exists, and keeps its lifetime: --ca-days extends a CA only in "
            f"its last {WARNING_DAYS} days, and to more than that. Otherwise it needs a new directory. An "
            "intermediate CA can be renewed only by its issuer"
        )


@click.command()
@click.argument("directory", type=NonEmptyPath(path_type=Path, file_okay=False))
@click.option(
    "--node",
    "nodes",
    callback=parsed_with(parse_nodes),
    multiple=True,
    metavar="HOST,…",
    help="Create a folder of TLS files for each of these nodes, named by their --address.",
)
@click.option(
    "--host",
    "hosts",
    callback=parsed_with(_parse_hosts),
    multiple=True,
    default=DEFAULT_HOSTS,
    show_default=True,
    help="Host name or address of the process, or another name that all nodes share. Repeat the option for "
    "several.",
)
@click.option("--client", is_flag=True, help="Create a certificate for the user NAME instead of a process.")
@click.option(
    "--redis",
    is_flag=True,
    help="Create a certificate for a Redis proxy, by default redis.pem. It has no permissions of its own.",
)
@click.option("--http", is_flag=True, help="Create such a certificate for an HTTP proxy, by default http.pem.")
@click.option(
    "--name",
    callback=_check_file_name,
    type=PrintableText(),
    default="node",
    show_default=True,
    help="Name of the files NAME.pem and NAME.key.",
)
@click.option(
    "--cluster", default="shardkv", show_default=True, help="Id of the cluster that the process belongs to."
)
@click.option(
    "--group",
    type=Number(0),
    help="Group of the process; 0 means the controllers. By default any group.",
)
@click.option("--replica", type=Number(), help="Number of the replica in its group (--id). By default any.")
@click.option(
    "--ca-days", type=click.IntRange(1, 36_525), help="Lifetime of a new or renewed CA. By default ten years."
)
@output_option_with("ca, cert, key, ok (with --node: ca, nodes, ok)")
@handle_errors
def certs(
    directory: Path,
    nodes: tuple[str, ...],
    hosts: tuple[str, ...],
    client: bool,
    redis: bool,
    http: bool,
    name: str,
    cluster: str,
    group: int | None,
    replica: int | None,
    ca_days: int | None,
    output: str,
) -> None:
    """Create a TLS certificate in DIRECTORY.

    The first run also creates a private certificate authority (CA): ca.pem and ca.key. It is fit for
    production if you protect ca.key, which is not encrypted: anyone who has it can pose as any process or user.
    Keep DIRECTORY on a trusted machine outside the cluster, with a backup. Copy only ca.pem, NAME.pem and
    NAME.key to where they are used, and give them as --tls-ca, --tls-cert and --tls-key.

    With --node, the command creates a folder DIRECTORY/HOST for each node instead. Copy it to that machine.

    Certificates expire 365 days after they were created: repeat the command to renew them. The CA lasts for ten
    years or --ca-days, and no certificate works after its CA has expired. The command then renews ca.pem too,
    with the same key. With --ca-days, it already does so in the CA's last 30 days. For automatic renewal, use
    your own CA.

    Renewing invalidates nothing. DIRECTORY/issued keeps a copy of each certificate for `shardkv admin revoke`.
    That command keeps DIRECTORY/revoked.json, which the file of each server's certificate repeats.

    A node's certificate, and any other without --group, --client, --redis or --http, is valid for every
    process of the cluster: anyone with its key can pose as any of them.

    \b
    Examples:
      shardkv certs pki --node 10.0.0.1,10.0.0.2,10.0.0.3
      shardkv certs pki --name group-1-1 --group 1 --replica 1 --host 10.0.0.1
      shardkv certs pki --client --name app
    """
    try:
        from shardkv_ops.process.certificates import Authority
    except ImportError:
        raise Failed(f"certs needs the package cryptography: {install_advice('certs')}") from None
    if nodes and (client or group is not None or name != "node"):
        raise click.UsageError("--node cannot be combined with --client, --name or --group")
    if redis and http:
        raise click.UsageError("--redis cannot be combined with --http: run the command once for each proxy")
    proxy = "redis" if redis else "http" if http else ""
    if proxy and (nodes or client or group is not None):
        raise click.UsageError(f"--{proxy} cannot be combined with --node, --client or --group")
    if replica is not None and group is None:
        raise click.UsageError("--replica needs --group")
    node_name = NodeName(cluster, group, replica)
    if NodeName.parse(node_name.uri) != node_name:
        raise click.UsageError(f"--cluster {cluster!r}: use 1 to 128 characters, without spaces and slashes")
    authority = Authority(directory)
    if authority.certificate.exists():
        _renew_authority(authority, ca_days)
    authority.ensure(ca_days or AUTHORITY_DAYS)
    try:
        if nodes:
            folders = {
                node: str(authority.for_node(cluster, [*dict.fromkeys((node, *hosts))])) for node in nodes
            }
            document = {"ok": True, "ca": str(authority.certificate), "nodes": folders}
            print_result(output, document, f"copy each folder to its node: {' '.join(folders.values())}")
            return
        if client:
            authority.for_user(name, directory / name)
        elif proxy:
            name = proxy if name == "node" else name
            authority.for_redis_proxy(hosts, directory / name)
        else:
            authority.for_process(node_name, hosts, directory / name)
    except ValueError as error:
        raise Failed(f"a certificate cannot contain that: {error}. Give --name and --host in ASCII") from None
    # A name without a host suggests that a user's certificate was meant.
    source = click.get_current_context().get_parameter_source
    is_only_named = source("name") is not ParameterSource.DEFAULT and source("hosts") is ParameterSource.DEFAULT
    if is_only_named and not client and not proxy and group is None:
        warn(
            f"shardkv: {directory / name}.pem is valid for every process of the cluster, so give it to no "
            "user. For a user's certificate, repeat the command with --client"
        )
    files = {
        "cert": f"{directory / name}.pem",
        "key": f"{directory / name}.key",
        "ca": str(authority.certificate),
    }
    print_result(
        output, {"ok": True, **files}, (" ".join(f"--tls-{kind} {path}" for kind, path in files.items()))
    )
