"""Validation of `host:port` addresses, and leader discovery among the addresses of a group.

Addresses are validated where they enter the process. Otherwise an impossible host name or port would fail only
when a process connects to it, and the error would not show where the address came from.
"""

import re
from collections.abc import Sequence
from random import Random

MAX_HOST_BYTES = 255  # The DNS limit for a name.
MAX_LABEL = 63  # The DNS limit for the characters between two dots.
NOT_IN_HOSTS = frozenset(" /@,[]")
IPV6_CHARACTERS = frozenset("0123456789abcdefABCDEF:.")
_TOKEN_LIKE = re.compile(r"[\w+/=-]{32,}")  # A string this long may be a token, so error messages hide it.
# A long string of this form is a host name, and is not hidden.
_LONG_HOST_NAME = re.compile(r"[a-z0-9]+(-[a-z0-9]+)+")
# The credentials in a URL. A single slash matches too, for a URL that was normalized as a path.
_URL_CREDENTIALS = re.compile(r"""(:/{1,2})[^\s'"/@\[]+(:[^\s'"]*)?@""")

HTTP_PORT = 7480  # The default port of the HTTP proxy.


def split_address(address: str) -> tuple[str, int]:
    """Return the host, without IPv6 brackets, and the port. Raises ValueError, which omits any credentials."""
    host, _, port = address[: MAX_HOST_BYTES + 8].rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    is_valid = (
        len(address) <= MAX_HOST_BYTES + 6
        and 0 < len(host) <= MAX_HOST_BYTES
        and host.isprintable()  # The space is the only white space that is printable.
        and NOT_IN_HOSTS.isdisjoint(host)
        and port.isascii()
        and port.isdecimal()
        and 0 < int(port) < 65536
    )
    if not is_valid:
        raise ValueError(f"{_redacted(address)} is not host:port with a port from 1 to 65535")
    return host, int(port)


def check_user_address(address: str) -> None:
    """Validate user input strictly. Raises ValueError for typos such as `tcp:h:1` or `a:1;b:2`.

    `split_address` accepts those, and must not become stricter: replicas use it to validate log entries, and
    old and new replicas of a group must reach the same result.
    """
    try:
        host, _ = split_address(address)
    except ValueError as error:
        raise ValueError(f"{error}{_suggestion(address)}") from None
    if ":" in host:  # The host is an IPv6 address, possibly with a zone.
        is_valid = ("::" in host or host.count(":") in (6, 7)) and set(
            host.partition("%")[0]
        ) <= IPV6_CHARACTERS
    else:
        is_valid = all(char.isalnum() or char in "-._" or not char.isascii() for char in host)
        is_valid = is_valid and all(0 < len(label) <= MAX_LABEL for label in host.removesuffix(".").split("."))
    is_valid = is_valid and address.startswith("[") == ("]:" in address)
    if not is_valid:
        is_ipv6 = "::" in address and set(address) <= IPV6_CHARACTERS
        reason = (
            f"write [{address}]:7400"
            if is_ipv6
            else f"{_redacted(host)} is not the name or the address of a host"
        )
        raise ValueError(f"{_redacted(address)} is not host:port: {reason}")


def _redacted(user_input: str) -> str:
    """Quote user input for an error message, hiding credentials before the host and anything like a token."""
    _, at, after = user_input.rpartition("@")
    return repr("…@" * bool(at) + _without_tokens(after)[:64])


def _without_tokens(text: str) -> str:
    return _TOKEN_LIKE.sub(lambda found: found[0] if _LONG_HOST_NAME.fullmatch(found[0]) else "…", text)


def bare_host(user_input: str) -> str:
    """Return the host without IPv6 brackets. Raises ValueError for anything else, such as `host:port`."""
    host = user_input.removeprefix("[").removesuffix("]")
    try:
        check_user_address(f"[{host}]:1" if ":" in host else f"{host}:1")
    except ValueError:
        raise ValueError(
            f"{_redacted(user_input)} is not the name or the address of a host, like 127.0.0.1"
        ) from None
    return host


def _suggestion(user_input: str) -> str:
    """Suggest a correction for an address that lacks its host or port, or is a URL. Empty if none is clear."""
    bare = user_input.rpartition("://")[2].rpartition("@")[2].rstrip("/")
    port = bare.removeprefix(":")
    if port.isdecimal():
        advice, corrected = "add the host, as in ", f"127.0.0.1:{port}"
    elif ":" not in bare:
        advice, corrected = "add the port, as in ", f"{bare}:7400"
    else:
        advice, corrected = "write ", bare
    try:
        split_address(corrected)
    except ValueError:
        return ""
    return f": {advice}{corrected}" if _without_tokens(corrected) == corrected else ""


def without_credentials(text: str) -> str:
    """Remove the user names and passwords from the URLs in a message."""
    return _URL_CREDENTIALS.sub(r"\1…@", text)


def host_of(peer: str) -> str:
    """The host of an address from a socket, without IPv6 brackets."""
    return peer.rpartition(":")[0].removeprefix("[").removesuffix("]")


def split_addresses(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of addresses. Raises ValueError."""
    addresses = [part.strip() for part in text.split(",") if part.strip()]
    for address in addresses:
        check_user_address(address)
    if len(set(addresses)) != len(addresses):
        raise ValueError("the same address appears twice")
    if not addresses:
        raise ValueError("there are no addresses")
    return tuple(addresses)


def single_address(text: str) -> str:
    """Parse a list that must contain exactly one address. Raises ValueError."""
    addresses = split_addresses(text)
    if len(addresses) > 1:
        raise ValueError(f"give one address here, not {len(addresses)}")
    return addresses[0]


class LeaderTracker:
    """Tracks which replica of a group to send requests to.

    It chooses the replica that replied last, then the leader named in a redirect, then the others in
    round-robin order. All callers of a group share one tracker. A failure at a replica that the tracker has
    already left is ignored, because concurrent failures would otherwise skip the next replica too.
    """

    __slots__ = ("_redirected_by", "_rng", "address")

    def __init__(self, address: str, rng: Random) -> None:
        """`address` is the first replica to try."""
        self.address, self._redirected_by, self._rng = address, "", rng

    def choose_among(self, addresses: Sequence[str]) -> str:
        """Return the replica to try. If it is no longer among `addresses`, switch to a random one of them."""
        if self.address not in addresses:
            self.address, self._redirected_by = self._rng.choice(addresses), ""
        return self.address

    def on_reply(self, address: str) -> None:
        """Record a successful reply from the replica at `address`."""
        if address != self.address:
            self.address, self._redirected_by = address, ""

    def on_redirect(self, leader: str, by: str) -> None:
        """Record that the replica at `by` has redirected a request to `leader`."""
        self.address, self._redirected_by = leader, by

    def on_failure(self, address: str, addresses: Sequence[str], hint: str = "") -> None:
        """Record that `address` did not reply as a leader. `hint` is the leader that it named, if any."""
        if address != self.address:
            return
        if hint and hint != address:
            self.on_redirect(hint, by=address)
        else:
            following = _next_address(addresses, address, self._redirected_by)
            self.address, self._redirected_by = following or self._rng.choice(addresses), ""


def _next_address(addresses: Sequence[str], failed: str, redirected_by: str) -> str:
    """Return the replica to try after `failed` in round-robin order, or "" if the previous one has left
    `addresses`.

    `redirected_by` is the replica that named `failed` as the leader, or "". The rotation continues after that
    replica. Otherwise a partitioned replica could redirect us to the same dead leader forever.
    """
    previous = redirected_by or failed
    if previous not in addresses:
        return ""
    start = addresses.index(previous) + 1
    candidates = [address for address in (*addresses[start:], *addresses[:start]) if address != failed]
    return candidates[0] if candidates else failed
