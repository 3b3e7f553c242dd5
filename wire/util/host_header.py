"""The check of an HTTP Host header against DNS rebinding."""

import ipaddress
from collections.abc import Collection


def is_our_host(host: str, host_names: Collection[str]) -> bool:
    """Whether a Host header has an IP address, localhost or one of `host_names`, which no site can rebind."""
    if host.startswith("["):  # An IPv6 address is in brackets, because it has colons itself.
        name, _, _ = host.removeprefix("[").partition("]")
    else:
        name, _, _ = host.partition(":")
    name = name.lower().rstrip(".")
    try:
        ipaddress.ip_address(name)
        return True
    except ValueError:
        return name == "localhost" or name in {item.lower() for item in host_names}
