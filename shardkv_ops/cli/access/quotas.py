"""The commands `admin quota …`, which manage the rate and connection limits of users and key prefixes."""

import click

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.quotas import MAX_CONNECTIONS, MAX_RATE
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.status import Throttling
from shardkv.wire.util.document import Json
from shardkv.wire.util.key_text import escape_key
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import PrintableText, if_exists_option
from shardkv_ops.cli.shared.key_arguments import escaped_option, is_escaped, key_bytes
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import print_fields, print_json, print_line, print_result, print_table
from shardkv_ops.cli.shared.session import warn_of_unconfirmed, with_session
from shardkv_ops.observe.diagnosing.throttling import describe_throttling, throttled_users

LIMITS = ("operations", "bytes", "connections")

user_option = click.option("--for-user", "name", type=PrintableText(), help="User that the quota is for.")
prefix_option = click.option("--prefix", help="Key prefix that the quota is for, regardless of the user.")


@click.group()
def quota() -> None:
    """Limit the load from a user or on a key prefix. Each process enforces the limits separately.

    \b
    Example:
      shardkv admin quota set --for-user app --operations 1000
    """


def _quota_for(name: str | None, prefix: str | None) -> pb.Quota:
    """Return a quota without limits for the user or the prefix. Raises UsageError unless exactly one is set."""
    if (name is None) == (prefix is None):
        raise click.UsageError("a quota is for a user (--for-user) or a --prefix")
    return pb.Quota(user=name) if name is not None else pb.Quota(prefix=key_bytes(prefix or ""))


def _is_for(entry: Json, whose: pb.Quota) -> bool:
    """Whether an entry of the list of quotas is that of this user or prefix."""
    if whose.user:
        return bool(entry["user"] == whose.user)
    return bool(entry.get("escaped_prefix", entry["prefix"]) == escape_key(whose.prefix))


def _send_request(request: pb.AdminRequest, timeout: float, output: str, text: str, **fields: object) -> None:
    async def send(session: Session) -> None:
        await session.controller.admin(request, timeout)
        warn_of_unconfirmed(session)

    with_session(send)
    print_result(output, {"ok": True, **fields}, text)


@quota.command("set")
@user_option
@prefix_option
@escaped_option
@click.option("--operations", type=click.IntRange(0, MAX_RATE), default=None, help="Operations per second.")
@click.option(
    "--bytes",
    "size",
    type=click.IntRange(0, MAX_RATE),
    default=None,
    help="Bytes per second of requests and, for a user, of replies.",
)
@click.option(
    "--connections",
    type=click.IntRange(0, MAX_CONNECTIONS),
    default=None,
    help="Simultaneous connections of a user.",
)
@cluster_options("ok")
def set_quota(
    name: str | None,
    prefix: str | None,
    operations: int | None,
    size: int | None,
    connections: int | None,
    timeout: float,
    output: str,
) -> None:
    """Set the quota of a user or a prefix. A limit that you leave out keeps its value, and 0 removes one.

    \b
    Example:
      shardkv admin quota set --for-user app --operations 500 --connections 20
    """
    limits = _quota_for(name, prefix)
    if operations is None and size is None and connections is None:
        raise click.UsageError("give at least one of --operations, --bytes and --connections")
    quotas = with_session(lambda session: session.controller.users(timeout)).get("quotas", [])
    old = next((entry for entry in quotas if _is_for(entry, limits)), dict.fromkeys(LIMITS, 0))
    for limit, given in zip(LIMITS, (operations, size, connections), strict=True):
        setattr(limits, limit, old[limit] if given is None else given)
    _send_request(pb.AdminRequest(set_quota=limits), timeout, output, "the quota is set")


@quota.command()
@user_option
@prefix_option
@escaped_option
@if_exists_option("quota")
@cluster_options("ok (with --if-exists also changed)")
def remove(name: str | None, prefix: str | None, if_exists: bool, timeout: float, output: str) -> None:
    """Remove the quota of a user or a prefix.

    \b
    Example:
      shardkv admin quota remove --for-user app
    """
    request = pb.AdminRequest(remove_quota=_quota_for(name, prefix))
    fields = {"changed": True} if if_exists else {}
    try:
        _send_request(request, timeout, output, "the quota is removed", **fields)
    except AdminRefused as error:
        if not if_exists or error.kind != RejectionCode.UNKNOWN_QUOTA:
            raise
        print_result(output, {"ok": True, "changed": False}, error)


@quota.command("list")
@escaped_option
@cluster_options("quotas, throttled")
def list_quotas(timeout: float, output: str) -> None:
    """List all quotas, and whom they throttle.

    The users that were throttled in the last minute follow the table, except with --escaped.

    With --escaped, the command prints tabs between the columns, and each prefix exactly as other commands read
    it with that option.

    \b
    Example:
      shardkv admin quota list
    """

    needs_throttled = output == "json" or not is_escaped()

    async def fetch(session: Session) -> tuple[list[Json], list[Throttling]]:
        quotas = (await session.controller.users(timeout)).get("quotas", [])
        if not quotas or not needs_throttled:
            return quotas, []
        return quotas, throttled_users(await session.overview(timeout, with_sizes=False))

    quotas, throttled = with_session(fetch)
    if output == "json":
        print_json({"quotas": quotas, "throttled": [each.as_json() for each in throttled]})
        return
    if is_escaped():
        for entry in quotas:
            whose = "user" if entry["user"] else "prefix"
            limits = (entry[bound] or "-" for bound in LIMITS)
            print_fields(whose, entry.get("escaped_prefix", entry[whose]), *limits)
        return
    print_table(
        ("whose", "operations/s", "bytes/s", "connections"),
        [
            (
                f"user {entry['user']}" if entry["user"] else f"prefix {entry['prefix']}",
                *(f"{entry[bound]:,}" if entry[bound] else "-" for bound in LIMITS),
            )
            for entry in quotas
        ],
    )
    for each in throttled:
        print_line(describe_throttling(each))
