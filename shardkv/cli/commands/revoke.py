"""The command `admin revoke`, which revokes certificates and lists the revoked ones."""

from __future__ import annotations

from pathlib import Path

import click

from shardkv.admin.errors import Failed
from shardkv.admin.session import Session
from shardkv.cli.common import (
    NonEmptyPath,
    handle_errors,
    output_option_with,
    parse_nodes,
    parsed_with,
    timeout_option,
)
from shardkv.cli.options import controllers_option, find_tls
from shardkv.cli.output import print_fields, print_json, print_line
from shardkv.cli.session import warn_of_unconfirmed, with_session
from shardkv.shardctrler.access.accounts import describe_revocation
from shardkv.wire.upgrades import UPGRADE_FIRST
from shardkv.wire.util.extras import install_advice
from shardkv.wire.util.text import plural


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
@click.option("--for-user", "users", multiple=True, help="Revoke this user's certificates in DIRECTORY.")
@click.option("--keep-newest", is_flag=True, help="Keep the newest certificate of each, as after a renewal.")
@click.option(
    "--force",
    is_flag=True,
    help="Go on even if a process does not reply, or an admin or replica is locked out.",
)
@click.option("--list", "is_listing", is_flag=True, help="Only list the revoked certificates.")
@controllers_option
@timeout_option
@output_option_with("ok, revoked (revoked: the certificates that were not revoked before, or with --list all)")
@handle_errors
def revoke(
    paths: tuple[Path, ...],
    nodes: tuple[str, ...],
    users: tuple[str, ...],
    keep_newest: bool,
    force: bool,
    is_listing: bool,
    controllers: str | None,
    timeout: float,
    output: str,
) -> None:
    """Revoke certificates for ever.

    Give PEM files, or a DIRECTORY of certificates with --node or --for-user. The cluster stores up to
    10,000 revocations, by issuer and serial number. Its servers then end the connections with these
    certificates, and accept no new ones. Repeating the command changes nothing.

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
        from shardkv.admin.issuers import fetch_issuers
        from shardkv.admin.revocations import (
            choose,
            read_directory,
            read_given,
            request_for,
            select,
            send_revocations,
        )
    except ImportError:
        raise Failed(f"revoke needs the package cryptography: {install_advice('certs')}") from None
    directories = [path for path in paths if path.is_dir()]
    tls = find_tls()
    has_one_task = is_listing != bool(paths)
    # The options that select certificates need a directory, and a directory needs a name to select.
    has_names = bool(nodes or users)
    is_selection_valid = has_names if directories else not (has_names or keep_newest)
    if not has_one_task or not is_selection_valid:
        raise click.UsageError(
            "give a DIRECTORY with --node or --for-user (and perhaps --keep-newest), or files, or only --list"
        )
    if paths and tls is None:
        raise click.UsageError(
            "only a cluster with TLS has certificates: give --tls-cert, --tls-key and --tls-ca"
        )
    in_directories = {path: read_directory(path) for path in directories}
    in_files = {path: read_given(path) for path in paths if path not in directories}
    # A mistaken name is reported even if the cluster is unreachable.
    select([each for found in in_directories.values() for each in found], nodes, users, keep_newest)

    async def run(session: Session) -> tuple[list[dict[str, str]], int]:
        """Return the certificates to print, and the number of chosen ones that were revoked already."""
        accounts = await session.controller.users(timeout)
        if "revoked" not in accounts:
            raise Failed(f"the controllers run a version that does not check revocations: {UPGRADE_FIRST}")
        if is_listing:
            return list(accounts["revoked"]), 0
        assert tls is not None
        issuers = await fetch_issuers(session, tls, paths, timeout)
        choice = choose(
            directories=in_directories,
            files=in_files,
            nodes=nodes,
            users=users,
            keep_newest=keep_newest,
            issuers=issuers,
            force=force,
        )
        for warning in choice.warnings:
            print_line(f"shardkv: {warning}", err=True)
        already_revoked = {each["id"] for each in accounts["revoked"]}
        request, earlier = request_for(choice, already_revoked, force)
        warning = await send_revocations(session.controller, request, tls, timeout)
        if warning:
            print_line(f"shardkv: {warning}", err=True)
        warn_of_unconfirmed(session)
        return [describe_revocation(each) for each in request.certificates], earlier

    revoked, earlier = with_session(controllers, run)
    if output == "json":
        print_json({"ok": True, "revoked": revoked})
        return
    for each in revoked:
        holder = f"user {each['user']}" if each["user"] else f"host {each['host']}"
        print_fields(holder, each["serial"], each["issuer"])
    count = plural(len(revoked), "certificate")
    if is_listing:
        print_line(f"the cluster has revoked {count}")
    elif earlier:
        print_line(f"revoked {count}, and found {earlier} revoked already")
    else:
        print_line(f"revoked {count}")
