"""The connection settings of a clerk, from its constructor, a URL or the environment.

    shardkv://10.0.0.1:7400,10.0.0.2:7400?timeout=5
    shardkv://app:TOKEN@10.0.0.1:7400?tls_cert=app.pem&tls_key=app.key&tls_ca=ca.pem

The environment variables are those that the command line reads. Token and secret files are read once, when the
clerk is created. Invalid settings raise ValueError or TypeError, whose messages never contain a token or a
secret.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

from shardkv.client.core.requests import DEFAULT_TIMEOUT, check_controllers, check_default_timeout
from shardkv.client.errors import OutcomeUnknown
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.secrets import parse_secret_file
from shardkv.wire.security.tls_contexts import Tls
from shardkv.wire.util.address import split_addresses
from shardkv.wire.util.text_files import UnreadableText, read_entries, read_text

SCHEME = "shardkv://"
TLS_FILES = ("cert", "key", "ca", "crl")
OPTIONS = ("timeout", *(f"tls_{name}" for name in TLS_FILES), "user", "token_file", "secret_file")
# The size limit of a token file or a secret file.
MAX_FILE_BYTES = 16 << 10
# As an argument, this very object means that the clerk learns the limits from the servers.
LIMITS_FROM_SERVERS = Limits()
# The controllers of each cluster that `from_env` has named in this process. The pytest fixtures check them.
clusters_from_env: set[tuple[str, ...]] = set()


class ClerkBase:
    """The base of both clerks: validates and stores the connection settings. Raises TypeError or ValueError."""

    def __init__(
        self,
        controllers: str | Sequence[str],
        timeout: float = DEFAULT_TIMEOUT,
        *,
        limits: Limits = LIMITS_FROM_SERVERS,
        tls: Tls | None = None,
        login: Login | Operator | None = None,
    ) -> None:
        self._controllers = check_controllers(controllers)
        check_default_timeout(timeout)
        if not isinstance(tls, Tls | None):
            raise TypeError(f"tls must be a Tls(cert, key, ca), not {type(tls).__name__}")
        if not isinstance(login, Login | Operator | None):
            raise TypeError(
                f"login must be a Login(name, token) or an Operator(secret), not {type(login).__name__}"
            )
        self.timeout = timeout
        self._limits = limits
        self._tls, self._login = tls, login
        self._user = login.name if isinstance(login, Login) else ""

    def _add_user_to_handle(self, unknown: OutcomeUnknown) -> None:
        """Record in the error's claim which user ran the transaction."""
        if unknown.claim is not None:
            unknown.claim = replace(unknown.claim, user=self._user)

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create a client from a URL such as `shardkv://host:port,…?timeout=5`. Raises ValueError.

        Give the user before the hosts (`shardkv://app:TOKEN@host:port`), or in the options `user` and
        `token_file`. The other options are `tls_cert`, `tls_key`, `tls_ca`, `tls_crl` and `secret_file`.
        """
        return cls._from_endpoint(from_url(url))

    @classmethod
    def from_env(cls) -> Self:
        """Create a client from the environment variables that the command line reads too. Raises ValueError.

        SHARDKV_CONTROLLERS is `host:port,…`. SHARDKV_TIMEOUT, SHARDKV_USER with SHARDKV_TOKEN or
        SHARDKV_TOKEN_FILE, SHARDKV_SECRET_FILE, and SHARDKV_TLS_CERT, _KEY, _CA and _CRL are optional.
        """
        endpoint = from_environment(os.environ)
        clerk = cls._from_endpoint(endpoint)
        clusters_from_env.add(endpoint.controllers)
        return clerk

    @classmethod
    def _from_endpoint(cls, endpoint: Endpoint) -> Self:
        return cls(endpoint.controllers, endpoint.timeout, tls=endpoint.tls, login=endpoint.login)

    def _has_connections(self) -> bool:
        return True

    def __getstate__(self) -> object:
        """Allow pickling only for an async clerk without TLS that has not been used yet."""
        if self._has_connections() or self._tls is not None:
            name = type(self).__name__
            raise TypeError(
                f"this {name} cannot be pickled, because its connections belong to this process: create a "
                f"clerk in the other process, for example at module level with {name}.from_env()"
            )
        return vars(self)

    def __copy__(self) -> Self:
        copy = object.__new__(type(self))
        vars(copy).update(vars(self))
        return copy

    def __repr__(self) -> str:
        optional = {"tls": self._tls, "login": self._login}  # Their reprs contain no secrets.
        extras = "".join(f", {name}={value!r}" for name, value in optional.items() if value is not None)
        return f"{type(self).__name__}({list(self._controllers)}, timeout={self.timeout:g}{extras})"


# ---- Parsing the URL and the environment


class Endpoint(NamedTuple):
    """The arguments for the constructor of a clerk."""

    controllers: tuple[str, ...]
    timeout: float = DEFAULT_TIMEOUT
    tls: Tls | None = None
    login: Login | Operator | None = None


def from_url(url: str) -> Endpoint:
    """Parse a `shardkv://` URL. Raises ValueError or TypeError."""
    from urllib.parse import parse_qsl, unquote

    if not isinstance(url, str):
        raise TypeError(f"the URL must be a str, not {type(url).__name__}")
    if not url.startswith(SCHEME):
        raise ValueError(f"a cluster's URL begins with {SCHEME}, like {SCHEME}127.0.0.1:7400?timeout=5")
    rest, _, query = url.removeprefix(SCHEME).partition("?")
    userinfo, _, hosts = rest.rpartition("@")
    name, _, token = userinfo.partition(":")
    try:
        pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=bool(query))
    except ValueError:
        pairs = None
    # Raise outside the except block: that exception repeats a part of the URL, which may be a token.
    if pairs is None:
        raise ValueError(f"the URL's options are name=value&…, with the names {', '.join(OPTIONS)}")
    options = dict(pairs)
    unknown = sorted(options.keys() - set(OPTIONS))
    if unknown:
        raise ValueError(f"the URL has no option {unknown[0]!r}: the options are {', '.join(OPTIONS)}")
    if len(options) < len(pairs):
        raise ValueError("the URL has the same option twice")
    if name and "user" in options:
        raise ValueError("the URL names two users: one before the @, one as an option")
    return _endpoint(
        hosts.removesuffix("/"), "the URL", options, unquote(name) or options.get("user", ""), unquote(token)
    )


def from_environment(environment: Mapping[str, str]) -> Endpoint:
    """Read the settings from SHARDKV_CONTROLLERS and the other variables. Raises ValueError."""
    given = {
        name: environment.get(f"SHARDKV_{name.upper()}", "").strip()
        for name in ("controllers", "token", *OPTIONS)
    }
    if not given["controllers"]:
        raise ValueError("SHARDKV_CONTROLLERS is not set: set it to the controllers' addresses, as host:port,…")
    options = {name: value for name, value in given.items() if value and name in OPTIONS}
    return _endpoint(given["controllers"], "SHARDKV_CONTROLLERS", options, given["user"], given["token"])


def _endpoint(hosts: str, source: str, options: Mapping[str, str], user: str, token: str) -> Endpoint:
    try:
        controllers = split_addresses(hosts)
    except ValueError as error:
        raise ValueError(f"the controllers in {source}: {error}") from None
    return Endpoint(controllers, _timeout(options), _tls(options), _login(options, user, token))


def _timeout(options: Mapping[str, str]) -> float:
    text = options.get("timeout")
    try:
        return DEFAULT_TIMEOUT if text is None else float(text)
    except ValueError:
        raise ValueError(f"the timeout must be a number of seconds, not {text!r}") from None


def _tls(options: Mapping[str, str]) -> Tls | None:
    files = {name: options[f"tls_{name}"] for name in TLS_FILES if options.get(f"tls_{name}")}
    if not files:
        return None
    missing = [f"tls_{name}" for name in ("cert", "key", "ca") if name not in files]
    if missing:
        raise ValueError(f"TLS needs the files tls_cert, tls_key and tls_ca: {', '.join(missing)} is missing")
    return Tls(**files)


def _login(options: Mapping[str, str], user: str, token: str) -> Login | Operator | None:
    """Return the credentials. A user takes precedence over the operator's secret, as on the command line."""
    if user:
        if not token and "token_file" in options:
            entries = _read_file(read_entries, options["token_file"])
            token = entries[0][1].split()[0] if entries else ""
        if not token:
            # The message omits the name, which may be a misplaced token.
            raise ValueError("the user has no token: add a token or a token file")
        return Login(user, token)
    return _operator(options["secret_file"]) if "secret_file" in options else None


def _operator(path: str) -> Operator:
    text = _read_file(read_text, path)
    try:
        return Operator(parse_secret_file(text)[0], path)
    except ValueError as error:
        raise ValueError(f"{path!r}: {error}") from None


def _read_file[T](read: Callable[[str, int], T], path: str) -> T:
    try:
        return read(path, MAX_FILE_BYTES)
    except UnreadableText as error:
        reason = error.__cause__.strerror if isinstance(error.__cause__, OSError) else error
        raise ValueError(f"{path!r} cannot be read: {reason}") from None
