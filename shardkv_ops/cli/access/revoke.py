"""The command `admin revoke`, which revokes certificates and lists the revoked ones."""

from pathlib import Path

import click

from shardkv.wire.util.extras import install_advice
from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import NonEmptyPath, parse_nodes, parsed_with
from shardkv_ops.cli.shared.options import cluster_options, find_tls
from shardkv_ops.cli.shared.output import print_fields, print_json, print_line, warn
from shardkv_ops.cli.shared.session import warn_of_unconfirmed, with_session


@click.command()
@click.argument("paths", metavar="[DIRECTORY|FILE…]", nargs=-1, type=NonEmptyPath(path_type=Path, exists=True))
@click.option(
    "--node",
    "nodes",
    callback=parsed_with(parse_nodes),
    multiple=True,
    metavar="HOST,…",
    help="Revoke the certificates in DIRECTORY whose first host is one of these.",
)
@click.option(
    "--for-user", "users", multiple=True, help="Revoke this user's certificates in DIRECTORY, and its token."
)
@click.option(
    "--keep-newest",
    is_flag=True,
    help="Keep the newest certificate of each, and the tokens, as after a renewal.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Go on even if a process does not reply, or an admin or replica is locked out.",
)
@click.option("--list", "is_listing", is_flag=True, help="Only list the revoked certificates.")
@cluster_options("ok, revoked (revoked: the certificates that were not revoked before, or with --list all)")
def revoke(
    paths: tuple[Path, ...],
    nodes: tuple[str, ...],
    users: tuple[str, ...],
    keep_newest: bool,
    force: bool,
    is_listing: bool,
    timeout: float,
    output: str,
) -> None:
    """Revoke certificates for ever.

    Give PEM files, or a DIRECTORY of certificates with --node or --for-user. The cluster stores up to
    10,000 revocations, by issuer and serial number. Its servers then end the connections with these
    certificates, and accept no new ones. Repeating the command changes nothing.

    The revocations are also recorded in the directory of `shardkv certs` that has the given files or your
    --tls-ca, and in its nodes' folders. New nodes and `restore` take them from there.

    The command is rejected while a process is too old to check. Unless it is forced, it is also rejected if a
    process does not reply, if a replica uses one of the certificates, or if no admin is known to have one left.
    Only your current certificate and the valid ones in DIRECTORY count. After the first revocation, a
    controller that was down and is too old stops with an error until it is upgraded.

    Certificates from a CA that the cluster does not trust are rejected. If an intermediate CA has signed one
    and the command does not know that CA, append its certificate to the file, or use --force.

    \b
    Examples:
      shardkv admin revoke pki --node 10.0.0.1
      shardkv admin revoke pki --for-user app --keep-newest
      shardkv admin revoke stolen.pem
      shardkv admin revoke --list
    """
    try:
        from shardkv_ops.admin.access.revocations import Revoker, list_revocations
    except ImportError:
        raise Failed(f"revoke needs the package cryptography: {install_advice('certs')}") from None
    tls = find_tls()
    _check_usage(paths, has_names=bool(nodes or users), keep_newest=keep_newest, is_listing=is_listing)
    if is_listing:
        listed = with_session(lambda session: list_revocations(session, timeout))
        _print_certificates(listed, f"the cluster has revoked {plural(len(listed), 'certificate')}", output)
        return
    if tls is None:
        raise click.UsageError(
            "only a cluster with TLS has certificates: give --tls-cert, --tls-key and --tls-ca"
        )
    revoker = Revoker(paths, nodes=nodes, users=users, keep_newest=keep_newest, force=force)

    async def run(session: Session) -> tuple[list[dict[str, str]], int]:
        result = await revoker.revoke(session, tls, timeout, lambda text: warn(f"shardkv: {text}"))
        warn_of_unconfirmed(session)
        return result

    revoked, earlier = with_session(run)
    summary = f"revoked {plural(len(revoked), 'certificate')}"
    if earlier:
        summary += f", and found {earlier} revoked already"
    _print_certificates(revoked, summary, output)


def _check_usage(paths: tuple[Path, ...], has_names: bool, keep_newest: bool, is_listing: bool) -> None:
    has_one_task = is_listing != bool(paths)
    # The options that select certificates need a directory, and a directory needs a name to select.
    has_directory = any(path.is_dir() for path in paths)
    is_selection_valid = has_names if has_directory else not (has_names or keep_newest)
    if not has_one_task or not is_selection_valid:
        raise click.UsageError(
            "give a DIRECTORY with --node or --for-user (and perhaps --keep-newest), or files, or only --list"
        )


def _print_certificates(revoked: list[dict[str, str]], summary: str, output: str) -> None:
    if output == "json":
        print_json({"ok": True, "revoked": revoked})
        return
    for each in revoked:
        holder = f"user {each['user']}" if each["user"] else f"host {each['host']}"
        print_fields(holder, each["serial"], each["issuer"])
    print_line(summary)
