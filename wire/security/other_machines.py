"""The rule for the web page and the proxies: while access control is off, they serve only clients on loopback.

They request no certificate of their clients, so they would otherwise open a cluster that is protected by TLS,
or that listens only on loopback.
"""

from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.util.address import host_of

# An older release rejects the option but ignores the variable, so an operator can set that before an upgrade.
OPEN_VARIABLE = "SHARDKV_NO_ACCESS_CONTROL"
HOW_TO_OPEN = f"--no-access-control or {OPEN_VARIABLE}=1"


def other_machine_denial(address: str, override: str = HOW_TO_OPEN) -> str:
    """Why a client at `address` is rejected while access control is off, or "" if it uses loopback.

    `override` is the setting that lifts the rule.
    """
    if is_loopback(host_of(address)):
        return ""
    return (
        "access control is off, so only clients on this machine's loopback address are served: run "
        f"`shardkv admin access enable`, or start the server with {override}"
    )
