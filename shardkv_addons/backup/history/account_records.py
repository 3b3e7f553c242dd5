"""Archives the accounts (users, quotas and revocations): a full record of each version that is seen.

The controllers keep the accounts, and number their versions. A *revocation* withdraws a TLS certificate. A
backup has the accounts of one time only, so the archiver (`archiving/archiver.py`) records the later versions.
A restore needs them in order not to bring back access that was withdrawn.

<configuration> is the number of the shard map. A group's registration of its join, in that map, has the group's
number and its incarnation. A record is stored like this:

    name      accounts/<cluster>/<configuration>-<version of the accounts>-<digest>
    content   format u8 | time in ms u64 | ExportedState, whose map has only its number and its registrations

Records are compressed and encrypted like chunks. Releases up to 0.8 never list their directory. The
registrations tell apart clusters with the same name (`stores/clusters.py`). `restoring/restored_accounts.py`
applies the records.
"""

import asyncio
import logging
import struct
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from statistics import median_high
from typing import NamedTuple

from google.protobuf.message import DecodeError

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.machine import EXPORT_FORMAT
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.auth import Login, Operator
from shardkv_addons.backup.manifest import Damaged, Manifest
from shardkv_addons.backup.source import wall_clocks
from shardkv_addons.backup.stores.clusters import GroupIdentity, group_by_cluster, groups_of, registered_groups
from shardkv_addons.backup.stores.encryption import WrongKey
from shardkv_addons.backup.stores.store import Store

log = logging.getLogger("shardkv.backup.history.account_records")

FORMAT = 1
HEADER = struct.Struct(">BQ")


class Position(NamedTuple):
    """Orders the records and backups of one cluster without a clock.

    Both numbers normally only grow. A recovery of the controllers may lower the version, but the rebuilt map
    then has a new configuration number, which therefore comes first.
    """

    config_num: int
    version: int


@dataclass(frozen=True, slots=True)
class AccountRecord:
    """One version of a cluster's accounts, from the archiver or from a backup."""

    accounts: Accounts
    config_num: int
    time_ms: int  # The accounts were read before this time, so they have no later change.
    groups: set[GroupIdentity]

    @property
    def position(self) -> Position:
        return Position(self.config_num, self.accounts.version)


async def write_record(store: Store, cluster: str, record: AccountRecord) -> str:
    """Store a record, and return its name. Raises BackupError."""
    claims = [pb.Claim(gid=gid, incarnation=incarnation) for gid, incarnation in sorted(record.groups)]
    config = pb.Config(num=record.config_num, claims=claims)
    state = pb.ExportedState(format=EXPORT_FORMAT, accounts=record.accounts.encode(), config=config)
    digest, stored = store.pack(HEADER.pack(FORMAT, record.time_ms) + state.SerializeToString())
    name = f"{_start_of_name(cluster, record.position)}-{digest}"
    await store.put(name, stored)
    return name


def _start_of_name(cluster: str, position: Position) -> str:
    return f"accounts/{cluster}/{position.config_num:016x}-{position.version:016x}"


async def list_records(store: Store, cluster: str, kept: Position | None = None) -> list[tuple[Position, str]]:
    """The positions and names of the records of all clusters with this name, in order. Raises BackupError.

    `kept` is a position from which no record has been pruned (`Store.all_names`).
    """
    found = []
    for name in await store.all_names(f"accounts/{cluster}/", _start_of_name(cluster, kept) if kept else ""):
        config_num, version, _ = name.rpartition("/")[2].split("-")
        found.append((Position(int(config_num, 16), int(version, 16)), name))
    return sorted(found)


async def read_record(store: Store, name: str) -> AccountRecord:
    """Read and verify a record. Raises Damaged, BackupError."""
    digest = name.rpartition("-")[2]
    try:
        content = store.unpack(name, digest, await store.get(name))
        record_format, time_ms = HEADER.unpack_from(content)
        if record_format != FORMAT:
            raise ValueError(f"it has format {record_format}, which needs a newer version of shardkv")
        accounts, config = _decode_state(content[HEADER.size :])
    except WrongKey:  # The store's key was checked before, so only this object is wrong.
        raise Damaged(f"{store.url}: {name} is corrupt: it is not encrypted with the store's key") from None
    except (struct.error, DecodeError, ValueError) as error:
        raise Damaged(f"{store.url}: {name} cannot be read: {error}") from None
    return AccountRecord(accounts, config.num, time_ms, registered_groups(config))


async def recorded_groups(store: Store, manifest: Manifest) -> set[GroupIdentity]:
    """The groups of a backup, and all that a record shows to be of the same cluster. Raises BackupError."""
    groups = groups_of(manifest)
    for _, name in await list_records(store, manifest.cluster):
        with suppress(Damaged):
            record = await read_record(store, name)
            if record.groups & groups:
                groups |= record.groups
    return groups


async def record_in_backup(store: Store, manifest: Manifest) -> AccountRecord:
    """The accounts of a backup that has some. Raises Damaged, BackupError."""
    try:
        accounts, config = _decode_state(await store.get_chunk(manifest.controllers))
    except (WrongKey, DecodeError, ValueError) as error:
        raise Damaged(f"{store.url}: the users of backup {manifest.id} cannot be read: {error}") from None
    return AccountRecord(accounts, config.num, manifest.time_ms, groups_of(manifest))


def _decode_state(data: bytes) -> tuple[Accounts, pb.Config]:
    """Decode an `ExportedState`. Raises DecodeError, ValueError."""
    state = pb.ExportedState.FromString(data)
    if state.format != EXPORT_FORMAT:
        raise ValueError(f"the controllers' state has format {state.format}: use a newer version of shardkv")
    return Accounts.decode(state.accounts), state.config


async def prune_records(store: Store, remaining: Iterable[Manifest]) -> None:
    """Delete the records that every remaining backup of their cluster supersedes. Raises BackupError."""
    for cluster in await group_by_cluster(store, remaining):
        listed = await list_records(store, cluster.name)
        # A backup whose own accounts are absent or corrupt depends on the earlier records.
        if not listed or not all(manifest.controllers for manifest in cluster.backups):
            continue
        try:
            # Backups with the same chunk have the same accounts.
            distinct = {manifest.controllers: manifest for manifest in cluster.backups}
            backed_up = [await record_in_backup(store, manifest) for manifest in distinct.values()]
        except Damaged:
            continue
        oldest = min(backed_up, key=lambda record: record.position)
        for position, name in listed:
            if position >= oldest.position:
                break
            with suppress(Damaged):  # A corrupt record may be another cluster's, so it stays.
                record = await read_record(store, name)
                if record.groups & cluster.groups and _supersedes(oldest.accounts, record.accounts):
                    await store.delete(name)


def _supersedes(newer: Accounts, older: Accounts) -> bool:
    """A recovery of the controllers may have lost a revocation, which then only the older version has."""
    return newer.version > older.version and newer.revoked.keys() >= older.revoked.keys()


class AccountRecorder:
    """Polls the controllers, and writes a record whenever the accounts have changed."""

    def __init__(
        self,
        controller: ControllerClient,
        dialer: Dialer,
        store: Store,
        find_login: Callable[[], Login | Operator | None],
    ) -> None:
        """`find_login` returns the login for `export_state`, which changes when the secret is renewed."""
        self._controller, self._dialer, self._store = controller, dialer, store
        self._find_login = find_login
        self._recorded_listing: object = None  # The store has a record that is at least as new as this listing.
        self._last_failure = ""

    async def poll(self, cluster: str, timeout: float) -> None:
        """Raises BackupError if the store fails. A failure of the controllers is logged, unless it repeats."""
        try:
            # Each export is a line in the audit log. The listing has no secrets, but shows the version.
            listing = await self._controller.users(timeout)
            if listing != self._recorded_listing and await self._record(cluster, timeout):
                self._recorded_listing = listing
        except (AccessDenied, BadQuery, ControllerUnavailable, DecodeError, ValueError) as error:
            if str(error) != self._last_failure:
                log.warning("cannot archive users and revocations now: %s", error)
            self._last_failure = str(error)
        else:
            self._last_failure = ""

    async def _record(self, cluster: str, timeout: float) -> bool:
        """Returns whether the store now has the current accounts."""
        accounts, config = _decode_state(await self._controller.export_state(self._find_login(), timeout))
        groups = registered_groups(config)
        if not groups:
            # Controllers that have lost their disks have no users until the map is rebuilt. That is no removal.
            return False
        if not await self._is_stored(cluster, accounts, groups):
            record = AccountRecord(accounts, config.num, await self._now_ms(config), groups)
            await write_record(self._store, cluster, record)
        return True

    async def _is_stored(self, cluster: str, accounts: Accounts, groups: set[GroupIdentity]) -> bool:
        """Whether an earlier run, or a second archiver, has recorded these accounts."""
        for position, name in await list_records(self._store, cluster):
            if position.version == accounts.version:
                with suppress(Damaged):
                    record = await read_record(self._store, name)
                    if record.accounts == accounts and record.groups & groups:
                        return True
        return False

    async def _now_ms(self, config: pb.Config) -> int:
        """The time by the groups' clocks, which also date the keys, or by this machine's if none replies."""
        replies = await asyncio.gather(*(wall_clocks(self._dialer, group.addresses) for group in config.groups))
        clocks = list(chain.from_iterable(replies))
        return median_high(clocks) if clocks else int(time.time() * 1000)
