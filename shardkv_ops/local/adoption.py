"""Adopts the replicas and proxies that were added, removed or restarted since the plan was made.

`admin member` and `admin join` change the cluster, and a user may have started the new replicas by hand
(`shardkv serve …`). The next command discovers both kinds of change: in the groups' own lists of members, and
in the command lines of this machine's processes. It ignores processes on other machines, and those that got
their address from a file or the environment.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.processes import (
    PROXIES,
    Process,
)
from shardkv_ops.local.search import ServeProcess, find_serve_processes

Members = Mapping[int, str]  # The address of each replica id.


def sync_members(cluster: Cluster, members: Mapping[int, Members]) -> list[str]:
    """Update the plan to `members`, keyed by group id (0 for the controllers). Returns a line per change."""
    changes: list[str] = []
    newcomers: list[tuple[str, int, int, str]] = []
    for gid, now in members.items():
        role = "group" if gid else "controller"
        own = [process for process in cluster.processes if (process.role, process.gid) == (role, gid)]
        for process in own:
            is_member = now.get(process.index + 1) == process.address
            if is_member == process.retired:
                process.retired = not is_member
                became = "is a member again" if is_member else "is no longer a member, so `up` leaves it out"
                changes.append(
                    f"replica {process.index + 1} of {_group_name(gid)} at {process.address} {became}"
                )
        known = {process.address for process in own if not process.retired}
        newcomers += [(role, gid, number, address) for number, address in now.items() if address not in known]
    if newcomers:
        by_address = {each.address: each for each in find_serve_processes()}
        for role, gid, number, address in newcomers:
            if address in by_address:
                cluster.processes.append(_as_process(by_address[address], role, gid, number))
                changes.append(
                    f"replica {number} of {_group_name(gid)} at {address} is in the plan now: `up` and `down` "
                    "include it"
                )
    return changes


def _as_process(server: ServeProcess, role: str, gid: int, number: int) -> Process:
    return Process(
        role,
        gid,
        number - 1,
        server.address,
        server.pid,
        server.data,
        listen=server.option("listen"),
        metrics=server.option("metrics"),
        web=server.option("web"),
        started_as=list(server.arguments),
        started_in=server.directory,
    )


def find_restarted(cluster: Cluster) -> None:
    """Find the new pids of replicas that a user has restarted by hand, as `up` advises after a lost disk."""
    down = {process.data: process for process in cluster.members if not process.running}
    for found in find_serve_processes() if down else ():
        process = down.get(found.data)
        if process is not None and process.address in (found.address, found.option("listen")):
            process.pid = found.pid


def proxy_urls(role: str, controllers: Iterable[str]) -> list[str]:
    """The URLs of this machine's "redis" or "http" proxies for these controllers, whoever started them."""
    found = []
    for each in find_serve_processes():
        if each.arguments[each.arguments.index("serve") :][1:2] != (role,):
            continue
        here = Cluster(Path(each.directory))
        # Options that were not given default to those of the cluster in its working directory.
        with suppress(ClusterError):
            here = Cluster.load(here.directory / "data")
        named = each.option("controllers") or each.variables.get("SHARDKV_CONTROLLERS", "")
        addresses = (
            [address.strip() for address in named.split(",")] if named else here.addresses("controller", 0)
        )
        if not set(addresses).isdisjoint(controllers):
            is_secured = each.option("tls-cert") or each.variables.get("SHARDKV_TLS_CERT") or here.tls
            host = each.option("host") or "127.0.0.1"
            if ":" in host:  # A URL has an IPv6 address in brackets.
                host = f"[{host}]"
            port = each.option("port") or PROXIES[role].default_port
            found.append(PROXIES[role].url(f"{host}:{port}", bool(is_secured)))
    return sorted(found)


def _group_name(gid: int) -> str:
    return f"group {gid}" if gid else "the controllers"
