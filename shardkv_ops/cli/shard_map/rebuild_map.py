"""The command `admin rebuild-map`, which rebuilds the controllers' shard map from the state of the groups."""

import click

from shardkv.wire.security.auth import Login, Member, NodeLogin, Operator, node_names_in
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.util.address import split_addresses
from shardkv_ops.admin.errors import convert_errors
from shardkv_ops.admin.members.replicas import CONTROLLERS
from shardkv_ops.cli.shard_map.rebuild_preview import preview_or_rebuild
from shardkv_ops.cli.shared.options import cluster_options, find_login, find_tls
from shardkv_ops.cli.shared.output import print_line


def _login() -> Login | Operator | NodeLogin | None:
    """Return the login that `find_login` finds, or else that of a controller, if the certificate allows it.

    New controllers have no users yet.
    """
    login, tls = find_login(), find_tls()
    if login is None and tls is not None:
        for name in node_names_in(tls.shown()):
            if name.group in (None, CONTROLLERS):
                return NodeLogin(Member(name.cluster, CONTROLLERS, name.replica or 1), Secrets())
    return login


@click.command("rebuild-map")
@click.argument("addresses", nargs=-1, metavar="[HOST:PORT…]")
@click.option("--yes", is_flag=True, help="Write the map. Without this option, the command only shows it.")
@click.option(
    "--data-is-lost",
    is_flag=True,
    help="Allow a plan that loses data: keys that no group has begin empty, and if two groups serve a key, one "
    "deletes its copy. First start every group that still has its disks.",
)
@cluster_options(
    "changed, configuration, found, lost, ok, refused (configuration is null if nothing was written; lost: "
    "a list of command, end, start)"
)
def rebuild_map(addresses: tuple[str, ...], yes: bool, data_is_lost: bool, timeout: float, output: str) -> None:
    """Rebuild the controllers' shard map from the groups.

    Use this after the controllers have lost all their disks. First start the controllers on empty directories
    with their usual commands, including the same --cluster. The groups keep serving meanwhile, and the users
    are restored from them too. Groups find the controllers by themselves; give HOST:PORT for one that does not.

    Also run this after `shardkv recover` of a controller, and when `shardkv status` reports keys that are lost
    or that two groups serve. Keys on which the groups disagree go to the group with their newest copy.

    The command waits for groups that are not ready, for up to 60 s, or for --timeout if you give it. A preview
    and --data-is-lost do not wait for a group that is down.
    With --yes, it also succeeds if every group that may have keys confirms that the map is right.

    \b
    Examples:
      shardkv admin rebuild-map
      shardkv admin rebuild-map 10.0.0.1:7401
    """
    with convert_errors(ValueError, click.UsageError):
        group_addresses = split_addresses(",".join(addresses)) if addresses else ()

    num = preview_or_rebuild(yes, timeout, output, group_addresses, data_is_lost, login=_login)
    if num is not None:
        print_line(
            f"the map is rebuilt as configuration {num}. The groups adopt it within seconds: `shardkv status`"
        )
