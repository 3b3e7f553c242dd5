"""Service discovery for the controllers: keeps a process's list of their addresses up to date, and caches it on
disk for the next start.

The file `controllers` is a checksummed file (`wire/util/checked_file.py`) with JSON: "addresses" is the
last known list, and "configured" is the value of `--controllers` at that time. The file is only a cache. If it
is missing or corrupt, the replica starts with `--controllers`, and queries the other replicas of its group if
that fails. If `--controllers` has changed since the file was written, the replica tries the option's addresses
first.

A clerk that missed a change of the addresses also gets the new ones from a group's replicas. A removed
controller redirects its callers for as long as it runs.
"""

import asyncio
import json
import logging
from collections.abc import Sequence

from shardkv.raft import Directory, Replica
from shardkv.shardctrler.addresses import ControllerAddresses
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.checked_file import pack_file, unpack_file

log = logging.getLogger("shardkv.process.directory.controller_addresses")

FILE = "controllers"
MAGIC = b"SKVCTRLS"
VERSION = 1
# The delay before a failed write of the file is retried.
RETRY_SECONDS = 2.0


def load(directory: Directory, configured: Sequence[str]) -> ControllerAddresses:
    """The list with which a replica of a group starts."""
    addresses = ControllerAddresses(configured)
    if FILE not in directory.names():
        return addresses
    try:
        stored = parse_json(unpack_file(MAGIC, VERSION, directory.read(FILE)))
    except (OSError, ValueError) as error:
        log.warning("ignoring the file %r, and using --controllers instead: %s", FILE, error)
        return addresses
    if set(stored["configured"]) == set(configured):
        addresses.update(stored["addresses"], have_moved=True)
    else:
        # The operator has changed the option since, so it probably is the newer of the two.
        addresses.add_hints(stored["addresses"])
    return addresses


def follow_controllers(replica: Replica, client: ControllerClient, directory: Directory) -> None:
    """Refresh and store the list for as long as this replica of a group runs, whether it leads or not."""
    changed = asyncio.Event()
    client.address_list.on_change = changed.set
    replica.spawn(client.follow_addresses(replica.all_addresses))
    replica.spawn(_store_changes(client.address_list, changed, directory))


def follow_own_membership(replica: Replica, addresses: ControllerAddresses) -> None:
    """Refresh the list of a controller. Its own log has the members, so nothing needs to be stored."""
    seen: tuple[str, ...] = ()

    def update() -> None:
        nonlocal seen
        if (now := replica.voters()) != seen:
            seen = now
            addresses.update(now, replica.has_moved)

    update()
    replica.on_ready.append(update)


async def _store_changes(addresses: ControllerAddresses, changed: asyncio.Event, directory: Directory) -> None:
    """Write the list to disk whenever it has changed."""
    has_warned = False
    while True:
        await changed.wait()
        changed.clear()
        contents = json.dumps({"configured": addresses.configured, "addresses": addresses.current})
        try:
            await directory.replace(FILE, pack_file(MAGIC, VERSION, contents.encode()))
        except OSError as error:
            if not has_warned:
                log.warning("cannot store the controllers' addresses, will retry: %s", error)
            has_warned = True
            changed.set()
            await asyncio.sleep(RETRY_SECONDS)
        else:
            has_warned = False
            log.info("the controllers are at %s", ", ".join(addresses))
