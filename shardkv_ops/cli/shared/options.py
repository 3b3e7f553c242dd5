"""The connection options that commands share: the controllers' addresses, TLS files and the login.

Each comes from the command line, else from the environment, else from the manifest that `shardkv up` writes to
./data/cluster.json. This module stores the options, so commands need no parameters for them.
"""

import os
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, wraps
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.wire.rpc.resolver import resolve_blocking
from shardkv.wire.security.auth import Login, Operator, common_name
from shardkv.wire.security.tls_contexts import BadCertificate, Tls
from shardkv.wire.util.address import split_address, split_addresses
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.text_files import UnreadableText, read_entries, read_text
from shardkv_ops.admin.errors import Failed, convert_errors
from shardkv_ops.cli.shared.common import (
    NonEmptyPath,
    PrintableText,
    handle_errors,
    output_option_with,
    timeout_option,
)
from shardkv_ops.cli.shared.ignored_options import is_given
from shardkv_ops.cli.shared.output import print_line
from shardkv_ops.process.secret_file import MANIFEST, SECRET, read_secrets

if TYPE_CHECKING:
    from shardkv_ops.local.cluster import Cluster
    from shardkv_ops.local.search import ServeProcess


DEFAULT_DATA = "data"
CLEAN_UP_SECONDS = 1.0  # How long cancelled work may clean up after Ctrl-C.
LOOKUP_SECONDS = 2.0  # A host name that takes longer to look up is not a name of the local cluster.
CONTROLLERS_VARIABLE = "SHARDKV_CONTROLLERS"
TLS_FILES = {"cert", "key", "ca", "crl"}
# All options share these, because click searches the disk for translations whenever it creates such a type.
_EXISTING_FILE = NonEmptyPath(path_type=Path, exists=True, dir_okay=False)
_ANY_FILE = NonEmptyPath(path_type=Path, dir_okay=False, readable=False)


@dataclass(slots=True)
class ConnectionOptions:
    """What the command line and the environment say about the running command's connections."""

    controllers: str | None = None
    tls_files: dict[str, Path] = field(default_factory=dict)  # By their names in `TLS_FILES`.
    # These three have the names of their options' parameters.
    user: str | None = None
    token_file: Path | None = None
    secret_file: Path | None = None
    is_secret_forced: bool = False  # `use_secret` has replaced the login options.
    printed_warnings: set[str] = field(default_factory=set)


# click's context cannot hold this, because it is local to a thread, and sessions connect in another one.
_options = ConnectionOptions()


def forget_options() -> None:
    """Let this process run another command, as tests do."""
    global _options
    _options = ConnectionOptions()


def _warn_once(text: str) -> None:
    """A command may look up its settings many times."""
    if text not in _options.printed_warnings:
        _options.printed_warnings.add(text)
        print_line(f"shardkv: {text}", err=True)


def _read_manifest() -> dict[str, Any] | None:
    """Read and validate ./data/cluster.json. Returns None if it does not exist. Raises Failed."""
    path = Path(DEFAULT_DATA) / MANIFEST
    try:
        path.stat()  # `exists` would take an unreadable file for a missing one.
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError:
        pass  # Reading the file reports this.
    try:
        found = parse_json(read_text(path))
        if not isinstance(found, dict) or not isinstance(found.get("controllers"), list):
            raise ValueError("it has no list of controllers")
        split_addresses(",".join(map(str, found["controllers"])))
        files = found.get("tls", {})
        if not isinstance(files, dict) or not set(files) <= TLS_FILES or set(map(type, files.values())) - {str}:
            raise ValueError("its TLS files are not paths")
    except UnreadableText as error:
        raise Failed(f"{error}. Give the addresses with --controllers") from None
    except ValueError as error:
        raise Failed(f"{path} cannot be used: {error}. Give the addresses with --controllers") from None
    return found


def given_controllers() -> str | None:
    """Return the value of --controllers or of its environment variable, if there is one."""
    return _options.controllers


def given_connection_options() -> list[str]:
    """Return the command line's connection options, for a command that we advise. None of them is a secret."""
    values = {
        "controllers": _options.controllers,
        **{f"tls_{name}": path for name, path in sorted(_options.tls_files.items())},
        "user": _options.user,
        "token_file": _options.token_file,
        "secret_file": _options.secret_file,
    }
    words = []
    for name, value in values.items():
        if is_given(name):
            words += [f"--{name.replace('_', '-')}", str(value)]
    return words


def find_controllers(given: str | None = None) -> tuple[str, ...]:
    """Return the controllers' addresses from `given`, the option, the environment, or ./data/cluster.json.

    Raises Failed.
    """
    if given is None:
        given = _options.controllers
    if given is not None:
        _options.controllers = given  # The proxies have an option of their own.
        try:
            return split_addresses(given)
        except ValueError as error:
            hint = "" if given.strip() else ": leave the option out for the cluster in ./data"
            raise click.UsageError(f"--controllers: {error}{hint}") from None
    # This happens when a script fills the variable from one that is not set.
    is_empty = os.environ.get(CONTROLLERS_VARIABLE) == ""
    if (manifest := _read_manifest()) is not None:
        if is_empty:
            _warn_once(f"{CONTROLLERS_VARIABLE} is empty, so this is the cluster in ./{DEFAULT_DATA}")
        cluster = _load_cluster(Path(DEFAULT_DATA))
        if cluster is not None and (foreign := _find_foreign_controller(cluster)) is not None:
            _warn_once(f"this command reaches another cluster: {cluster.describe_foreign_server(foreign)}")
        return tuple(manifest["controllers"])
    raise click.UsageError(
        f"{f'{CONTROLLERS_VARIABLE} is empty' if is_empty else 'no cluster given'}: use --controllers "
        f"HOST:PORT,…, set {CONTROLLERS_VARIABLE}, run the command in the directory that has "
        f"{Path(DEFAULT_DATA) / MANIFEST}, or start a cluster with `shardkv up`"
    )


def _is_local_cluster(addresses: Collection[str]) -> bool:
    """Return whether these addresses lead to the cluster in ./data, or to a copy of it."""
    try:
        manifest = _read_manifest()
    except Failed:
        return False
    if manifest is None or not _overlap(addresses, manifest["controllers"]):
        return False
    # While the cluster is stopped, another project's may run at its addresses.
    cluster = _load_cluster(Path(DEFAULT_DATA))
    foreign = _find_foreign_controller(cluster) if cluster is not None else None
    return foreign is None or foreign.option("cluster") == manifest["cluster"]


def _overlap(first: Collection[str], second: Collection[str]) -> bool:
    """Return whether two lists have an address in common, in any spelling."""
    pairs = product(map(split_address, first), map(split_address, second))
    return not set(first).isdisjoint(second) or any(
        port == other_port and _ips_of(host) & _ips_of(other_host)
        for (host, port), (other_host, other_port) in pairs
    )


@cache
def _ips_of(host: str) -> set[str]:
    ips = {ip.removeprefix("::ffff:") for ip in resolve_blocking(host, LOOKUP_SECONDS)}
    return {"127.0.0.1" if ip == "0.0.0.0" else ip for ip in ips}


def _load_cluster(directory: Path) -> Cluster | None:
    with suppress(ModuleNotFoundError):  # A client's installation lacks the packages of a local cluster.
        from shardkv_ops.local.cluster import Cluster
        from shardkv_ops.local.errors import ClusterError

        with suppress(ClusterError):
            return Cluster.load(directory)
    return None


def _find_foreign_controller(cluster: Cluster) -> ServeProcess | None:
    return cluster.find_foreign_server(cluster.replicas("controller", 0))


def find_local_cluster() -> Cluster | None:
    """Return the command's cluster if `shardkv up` made it, in ./data or beside the secret file."""
    addresses, secret = find_controllers(), find_secret_file()
    for directory in (Path(DEFAULT_DATA), *([secret.parent] if secret else [])):
        cluster = _load_cluster(directory) if os.path.exists(directory / MANIFEST) else None
        is_named = cluster is not None and _overlap(addresses, cluster.addresses("controller", 0))
        if cluster is not None and is_named and _find_foreign_controller(cluster) is None:
            return cluster
    return None


def _store_tls_option(context: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    if value is not None and parameter.name is not None:
        _options.tls_files[parameter.name.removeprefix("tls_")] = value


def tls_options[T](command: Callable[..., T], must_exist: bool = True) -> Callable[..., T]:
    """Add --tls-cert, --tls-key, --tls-ca and --tls-crl to a command. `find_tls` returns their values.

    Without `must_exist`, the parser accepts missing and unreadable files.
    """
    for name, text in (
        ("crl", "PEM file with the CA's revocation list."),
        ("ca", "PEM file with the certificate of the cluster's CA."),
        ("key", "PEM file with the key of --tls-cert."),
        ("cert", "PEM file with the certificate of this user or process, if the cluster uses TLS."),
    ):
        command = click.option(
            f"--tls-{name}",
            envvar=f"SHARDKV_TLS_{name.upper()}",
            type=_EXISTING_FILE if must_exist else _ANY_FILE,
            callback=_store_tls_option,
            expose_value=False,
            help=text,
        )(command)
    return command


def use_tls(files: dict[str, str]) -> None:
    """Use a manifest's TLS files for this command, unless the options or the environment name any."""
    if not _options.tls_files:
        _options.tls_files.update({name: Path(path) for name, path in files.items()})


def given_tls() -> Tls | None:
    """Return the TLS configuration from the options and the environment, or None if they have none."""
    files = _options.tls_files
    if not files:
        return None
    if missing := [f"--tls-{name}" for name in ("cert", "key", "ca") if name not in files]:
        raise click.UsageError(f"TLS needs --tls-cert, --tls-key and --tls-ca: add {', '.join(missing)}")
    return Tls(**files)


def find_tls() -> Tls | None:
    """Return the TLS configuration from the options, the environment, or ./data/cluster.json, if any."""
    if (given := given_tls()) is not None:
        return given
    try:
        found = (_read_manifest() or {}).get("tls")
    except Failed:
        return None  # `find_controllers` reports the error if the command depends on the manifest.
    if not found:
        return None
    if (cluster := _load_cluster(Path(DEFAULT_DATA))) is not None:
        found = cluster.tls  # The files may have moved with the project.
    return Tls(**{name: Path(path) for name, path in found.items()})


def read_token(path: Path) -> str:
    """Read a token from a file. Tokens are never arguments, because other users can see the command line."""
    with convert_errors(UnreadableText, click.UsageError):
        tokens = read_entries(path)
    if not tokens:
        raise click.UsageError(f"{path} contains no token")
    if len(tokens) > 1:
        raise click.UsageError(f"{path} contains {len(tokens)} lines with a token: give a file with one")
    return tokens[0][1]


def _store_login_option[T](context: click.Context, parameter: click.Parameter, value: T) -> T:
    if value is not None and parameter.name is not None:
        setattr(_options, parameter.name, value)
    return value


def login_options[T](command: Callable[..., T]) -> Callable[..., T]:
    """Add --user, --token-file and --secret-file to a command. `find_login` returns the resulting login."""
    command = click.option(
        "--secret-file",
        envvar="SHARDKV_SECRET_FILE",
        type=_EXISTING_FILE,
        callback=_store_login_option,
        expose_value=False,
        help="File with the cluster's secret, which gives admin permissions.",
    )(command)
    command = click.option(
        "--user",
        envvar="SHARDKV_USER",
        type=PrintableText(),
        callback=_store_login_option,
        expose_value=False,
        help="User to log in as, if access control is on. The token comes from --token-file or SHARDKV_TOKEN.",
    )(command)
    return click.option(
        "--token-file",
        envvar="SHARDKV_TOKEN_FILE",
        type=_EXISTING_FILE,
        callback=_store_login_option,
        expose_value=False,
        help="File with the token of --user.",
    )(command)


def use_secret(file: Path) -> None:
    """Log in as the operator with this secret, and ignore the login options."""
    _options.user = _options.token_file = None
    _options.secret_file = file
    _options.is_secret_forced = True


def find_login() -> Login | Operator | None:
    """Return the login from the options or the environment: a user, or an operator with the cluster's secret.

    The default is the secret of the cluster in ./data, if it is readable.
    """
    user, file = _options.user, _options.token_file
    exported_token = os.environ.get("SHARDKV_TOKEN", "").strip()
    if user:
        token = read_token(file) if file is not None else exported_token
        if exported_token and exported_token != token:
            _warn_once(f"SHARDKV_TOKEN is ignored, because the token comes from {file}")
        if not token:
            raise click.UsageError(f"--user {user} needs a token: give --token-file, or set SHARDKV_TOKEN")
        try:
            return Login(user, token)
        except ValueError as error:
            raise click.UsageError(
                f"--user {user}: {error}: copy the token again from `shardkv admin user token`"
            ) from None
    if file is not None:
        raise click.UsageError("--token-file needs --user")
    found = find_secret_file()
    if exported_token and not _options.is_secret_forced:
        instead = f", so this command acts as the operator, with {found}" if found else ""
        _warn_once(f"SHARDKV_TOKEN is ignored without --user or SHARDKV_USER{instead}")
    if found is None:
        return None
    if _options.secret_file is None and (holder := _user_of_certificate()):
        _warn_once(
            f"this command acts as the operator, with {found}, and not as the certificate's user {holder}: "
            "to act as that user, run it in another directory with --controllers"
        )
    return Operator(read_secrets(found)[0], found)


def _user_of_certificate() -> str:
    """The user that the certificate in the options or the environment names, or ""."""
    tls = given_tls()
    try:
        return common_name(tls.shown()) if tls else ""
    except ImportError, BadCertificate:
        # A client's installation cannot parse certificates, and connecting reports an invalid one.
        return ""


def encryption_login() -> Login | Operator | None:
    """Return the login that encrypts secrets in transit, or None if TLS does that."""
    return find_login() if find_tls() is None else None


def find_secret_file() -> Path | None:
    """Return the secret file from the options, the environment, or ./data. Returns None if there is none."""
    if _options.secret_file is not None:
        return _options.secret_file
    default = Path(DEFAULT_DATA) / SECRET
    ours = os.path.exists(default.with_name(MANIFEST)) and os.access(default, os.R_OK)
    # The secret in ./data belongs to the cluster in ./data, and must not be used to log in to another one.
    given = _options.controllers
    return default if ours and (given is None or _is_local_cluster(find_controllers(given))) else None


def controllers_option[T](command: Callable[..., T]) -> Callable[..., T]:
    """Add --controllers, the TLS options and the login options to a command."""

    # The value stays in click's `params` too, because errors and warnings repeat the command line from there.
    @wraps(command)
    def run(controllers: str | None, **options: Any) -> T:
        _options.controllers = controllers
        return command(**options)

    return click.option(
        "--controllers",
        envvar=CONTROLLERS_VARIABLE,
        metavar="HOST:PORT,…",
        help="Addresses of the controllers. By default ./data/cluster.json names them.",
    )(tls_options(login_options(run)))


def cluster_options[T](
    fields: str = "", has_timeout: bool = True
) -> Callable[[Callable[..., T]], Callable[..., T]]:
    """Give a command that uses a cluster the shared options, and apply `handle_errors` to it.

    The command receives `output`, and `timeout` if it has one. `fields` lists the keys of its JSON output.
    """

    def decorate(command: Callable[..., T]) -> Callable[..., T]:
        command = output_option_with(fields)(handle_errors(command))
        return controllers_option(timeout_option(command) if has_timeout else command)

    return decorate


def run_async[T](work: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run `work` on the background event loop that the blocking clerks use, and return its result.

    Ctrl-C cancels the work, and gives it a moment to restore the terminal.
    """
    from shardkv.client._sync.driver import background_loop
    from shardkv.client.core.runtime.waiting import LoopCall

    running = LoopCall(background_loop(), work)
    try:
        return running.start().result()
    except KeyboardInterrupt:
        running.cancel()
        running.ended.block(CLEAN_UP_SECONDS)
        raise
