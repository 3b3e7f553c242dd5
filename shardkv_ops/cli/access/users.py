"""The commands `admin user …` and `admin access …`, which manage users and access control."""

import click

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Role
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.util.key_text import escape_key
from shardkv.wire.util.text import plural
from shardkv_ops.admin.access.tokens import new_token, verifier_of
from shardkv_ops.admin.access.unconfirmed import NOT_ENFORCED, not_enforced, require_enforced
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import PrintableText, if_exists_option
from shardkv_ops.cli.shared.key_arguments import escaped_option, is_escaped, key_bytes
from shardkv_ops.cli.shared.options import cluster_options, encryption_login
from shardkv_ops.cli.shared.output import defer_json, print_fields, print_json, print_result, print_table, warn
from shardkv_ops.cli.shared.session import warn_of_unconfirmed, with_session

role_choice = click.Choice([role.value for role in Role])
prefix_option = click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    help="Allow only keys with this prefix. Repeat the option for several prefixes.",
)


@click.group()
def user() -> None:
    """Manage users, their roles and their tokens.

    \b
    Example:
      shardkv admin user add app --role read-write --prefix app/
    """


def _send_request(request: pb.AdminRequest, timeout: float, done: str = "") -> None:
    """Send an admin request. If the reply has a warning, raise Failed with `done` followed by that warning."""

    async def send(session: Session) -> str:
        try:
            _, warning = await session.controller.change(request, timeout)
        except AdminRefused:
            require_enforced(session.controller)  # The user may be unknown because of a removal that failed.
            raise
        warn_of_unconfirmed(session)
        return warning

    if warning := with_session(send):
        raise not_enforced(f"{done}, but {warning}")


def _report_success(output: str, text: str, **fields: object) -> None:
    print_result(output, {"ok": True, **fields}, text)


@user.command()
@click.argument("name", type=PrintableText())
@click.option("--role", type=role_choice, required=True, help="What the user may do.")
@prefix_option
@escaped_option
@click.option(
    "--certificate-only",
    is_flag=True,
    help="Create no token: the user logs in with a certificate of that name.",
)
@click.option(
    "--if-new",
    is_flag=True,
    help="Succeed if the user exists, so that a script can run again. Such a user stays as it is, and no token "
    "is printed. Warn if its settings differ.",
)
@cluster_options("ok, token (shown only here; with --if-new also changed)")
def add(
    name: str,
    role: str,
    prefixes: tuple[str, ...],
    certificate_only: bool,
    if_new: bool,
    timeout: float,
    output: str,
) -> None:
    """Create the user NAME and print its token. The token cannot be shown again.

    \b
    Example:
      shardkv admin user add app --role read-write --prefix app/
    """
    token = "" if certificate_only else new_token()
    change = pb.SetUser(name=name, create=True, role=role, prefixes=map(key_bytes, prefixes))
    change.verifier = verifier_of(token, encryption_login()) if token else b""
    try:
        _send_request(pb.AdminRequest(set_user=change), timeout)
    except AdminRefused as error:
        if not if_new or error.kind != RejectionCode.USER_EXISTS:
            raise
        _report_existing(change, timeout, output)
        return
    fields = {"changed": True} if if_new else {}
    if token:
        _report_token(output, name, token, **fields)
    else:
        _report_success(output, f"{name} logs in by certificate", **fields)


def _report_existing(wanted: pb.SetUser, timeout: float, output: str) -> None:
    """The text goes to stderr, because a script would take anything on stdout for the token."""
    accounts = with_session(lambda session: session.controller.users(timeout))
    account = next((each for each in accounts["users"] if each["name"] == wanted.name), None)
    if account is None:
        raise Failed(f"user {wanted.name} was deleted meanwhile: repeat the command", kind="Outdated")
    warn(f"shardkv: user {wanted.name} exists already, and gets no new token")
    prefixes = set(account.get("escaped_prefixes", account["prefixes"]))
    if account["role"] != wanted.role or prefixes != set(map(escape_key, wanted.prefixes)):
        warn("shardkv: it keeps another role or other prefixes: `shardkv admin user set` changes them")
    if account["token"] and not wanted.verifier:
        warn("shardkv: it keeps its token, despite --certificate-only")
    elif wanted.verifier and not account["token"]:
        warn("shardkv: it has no token: `shardkv admin user token` creates one")
    if account.get("disabled"):
        warn("shardkv: it is disabled since a restore: `shardkv admin user enable` lets it log in")
    if output == "json":
        print_json({"ok": True, "changed": False})


def _report_token(output: str, name: str, token: str, **fields: object) -> None:
    try:
        _report_success(output, token, token=token, **fields)
    except OSError:
        warn(
            f"shardkv: the new token of user {name} could not be printed, and no older one works: create "
            "another with `shardkv admin user token`"
        )
        raise


@user.command("set")
@click.argument("name", type=PrintableText())
@click.option("--role", type=role_choice, help="What the user may do from now on.")
@prefix_option
@escaped_option
@click.option("--all-keys", is_flag=True, help="Remove all prefixes, and allow every key.")
@cluster_options("ok")
def set_user(
    name: str, role: str | None, prefixes: tuple[str, ...], all_keys: bool, timeout: float, output: str
) -> None:
    """Change the role or the prefixes of the user NAME.

    \b
    Example:
      shardkv admin user set app --role read-only
    """
    if all_keys and prefixes:
        raise click.UsageError("give either --all-keys or --prefix")
    if not (role or all_keys or prefixes):
        raise click.UsageError("give what to change: --role, --prefix or --all-keys")
    change = pb.SetUser(
        name=name,
        role=role or "",
        set_prefixes=all_keys or bool(prefixes),
        prefixes=map(key_bytes, prefixes),
    )
    _send_request(pb.AdminRequest(set_user=change), timeout, f"user {name} is changed")
    _report_success(output, f"user {name} changed")


@user.command()
@click.argument("name", type=PrintableText())
@cluster_options("ok, token (shown only here)")
def token(name: str, timeout: float, output: str) -> None:
    """Create a new token for the user NAME and print it. The old token stops working.

    For an admin, this also renews the cluster's secret, so copy that to the admin machine and the archiver
    again.

    \b
    Example:
      shardkv admin user token app
    """
    fresh = new_token()
    change = pb.SetUser(name=name, verifier=verifier_of(fresh, encryption_login()))
    try:
        _send_request(pb.AdminRequest(set_user=change), timeout, f"user {name} has the new token")
    except Failed as error:
        if error.kind == NOT_ENFORCED:  # The caller may need this token to repeat the command.
            if output == "json":
                defer_json({"token": fresh})
            else:
                _report_token(output, name, fresh)
        raise
    _report_token(output, name, fresh)


@user.command()
@click.argument("name", type=PrintableText())
@if_exists_option("user")
@cluster_options("ok (with --if-exists also changed)")
def remove(name: str, if_exists: bool, timeout: float, output: str) -> None:
    """Delete the user NAME.

    Its certificates never log in as a later user of that name.

    \b
    Example:
      shardkv admin user remove app
    """
    request = pb.AdminRequest(remove_user=pb.RemoveUser(name=name))
    try:
        _send_request(request, timeout, f"user {name} is deleted")
    except AdminRefused as error:
        if not if_exists or error.kind != RejectionCode.UNKNOWN_USER:
            raise
        _report_success(output, str(error), changed=False)
        return
    fields = {"changed": True} if if_exists else {}
    _report_success(output, f"user {name} deleted", **fields)


@user.command("enable")
@click.argument("names", metavar="[NAME]...", nargs=-1, type=PrintableText())
@click.option("--all", "enables_all", is_flag=True, help="Enable every disabled user.")
@cluster_options("ok, users (the names of those that are enabled now)")
def enable_users(names: tuple[str, ...], enables_all: bool, timeout: float, output: str) -> None:
    """Let restored users log in again.

    `shardkv restore` adds its users as disabled ones, because a backup cannot show who was removed just before
    the cluster was lost. So check `admin user list` first, and repeat your latest removals and changes.

    \b
    Examples:
      shardkv admin user enable app
      shardkv admin user enable --all
    """
    if enables_all == bool(names):
        raise click.UsageError("give either the names of users or --all")
    if enables_all:
        accounts = with_session(lambda session: session.controller.users(timeout))
        names = tuple(each["name"] for each in accounts["users"] if each.get("disabled"))
    done = f"{plural(len(names), 'user is', 'users are')} enabled"
    if names:
        _send_request(pb.AdminRequest(enable_users=pb.EnableUsers(names=names)), timeout, done)
    _report_success(output, done, users=list(names))


@user.command("list")
@escaped_option
@cluster_options(
    "enabled, quotas, users, version (enabled: whether access control is on; disabled: set in such users)"
)
def list_users(timeout: float, output: str) -> None:
    """List the users, and say whether access control is on.

    With --escaped, the command prints only each user's name, role and prefixes, with tabs between them, and
    each prefix exactly as other commands read it with that option.

    \b
    Example:
      shardkv admin user list
    """

    accounts = with_session(lambda session: session.controller.users(timeout))
    accounts.pop("revoked", None)  # `admin revoke --list` shows these.
    if output == "json":
        print_json(accounts)
        return
    if is_escaped():
        for account in accounts["users"]:
            print_fields(
                account["name"], account["role"], *account.get("escaped_prefixes", account["prefixes"])
            )
        return
    click.echo(f"access control is {'on' if accounts['enabled'] else 'OFF: every client may do everything'}")
    print_table(
        ("user", "role", "prefixes", "token"),
        [
            (
                account["name"],
                account["role"],
                " ".join(account["prefixes"]) or "-",
                "yes" if account["token"] else "no",
            )
            for account in accounts["users"]
        ],
    )
    if disabled := [account["name"] for account in accounts["users"] if account.get("disabled")]:
        click.echo(f"disabled since a restore, until `shardkv admin user enable`: {', '.join(disabled)}")


@click.group()
def access() -> None:
    """Manage access control and the cluster's secret.

    \b
    Examples:
      shardkv admin user add root --role admin
      shardkv admin access enable
    """


@access.command()
@click.option(
    "--force",
    is_flag=True,
    help="Enable access control even if a process is unreachable, could not log in to the others, "
    "or cannot write its secret file to renew the secret.",
)
@cluster_options("ok")
def enable(force: bool, timeout: float, output: str) -> None:
    """Require a login from every client. Create an admin first (`admin user add`).

    \b
    Examples:
      shardkv admin user add root --role admin
      shardkv admin access enable
    """

    request = pb.AdminRequest(access_control=pb.SetAccessControl(enabled=True, force=force))
    _send_request(request, timeout, "access control is on")
    _report_success(output, "access control is on")


@access.command("renew-secret")
@cluster_options("ok")
def renew_secret(timeout: float, output: str) -> None:
    """Give all processes of the cluster a new secret.
    They need no restart, and the old secret stops working.

    You can also edit the secret files by hand. A file holds up to four secrets, one per line, and comments that
    begin with #. A process logs in with the first secret, accepts all of them, and rereads the file within 5
    seconds.

    A passphrase or a short password needs double quotes around it, unless it is the file's only line. A line
    that is neither a secret nor a comment, such as a note without # or an unexpanded `${VARIABLE}`, is an
    error.

    Read-only secret files, as in containers, need three steps. First generate a secret with `head -c 32
    /dev/urandom | base64`, and add it to every file on a line after the old one. Then wait until `shardkv
    status -o json` shows two identifiers under `secrets` for every process. Finally move the new line to the
    top of every file, and only then remove the old line everywhere. With such files, `admin access enable
    --force` turns access control on, but exits with 1 because the old secret still works.

    Use at least 16 random bytes. `shardkv status` warns about a secret that can be guessed.

    \b
    Example:
      shardkv admin access renew-secret
    """
    with_session(lambda session: session.controller.renew_secret(timeout))
    _report_success(output, "the cluster has a new secret")


@access.command()
@cluster_options("ok")
def disable(timeout: float, output: str) -> None:
    """Let every client do everything, without a login.

    \b
    Example:
      shardkv admin access disable --user root
    """
    _send_request(pb.AdminRequest(access_control=pb.SetAccessControl(enabled=False)), timeout)
    _report_success(output, "access control is off")
