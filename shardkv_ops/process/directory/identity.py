"""The identity of a data directory (identity.json), like etcd's member metadata. It is written at the first
start, and checked at every later one.

A replica that started on another replica's data would break the Raft guarantees of both. So the identity is
read before the log and the state machine are opened, and a directory of another cluster, group, replica or
engine is rejected. The identity also contains:

- The directory's incarnation, which is 64 random bits. The group's log has it too, so a replica with an old id
  and an empty directory is detected (`raft/membership/incarnations.py`).
- The group's members when this replica was first started. A later start with other replica ids in --peers is
  rejected, because a shorter list would make a smaller quorum. The members' addresses may change.
- The feature level, once it has been raised (`level_guard.py`). The file then has a format that releases 0.2
  and 0.3 reject.
"""

import errno
import json
import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

import google_crc32c

from shardkv.raft import (
    CorruptLog,
    Directory,
    IncarnationTracker,
    Membership,
    RealDirectory,
    Unreadable,
    WrongDirectory,
    format_incarnation,
)
from shardkv.raft.wal import create_log, is_log_empty
from shardkv.shardctrler.client import AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import NodeLogin
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.error_kind import ErrorWithKind
from shardkv.wire.util.os_errors import BAD_PATH_ERRNOS, describe_os_error
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.options import ProcessOptions

log = logging.getLogger("shardkv.process.directory.identity")

# The format of the data directory. Format 3 added incarnations of groups, 4 incarnations of disks, and 5
# restore locks and the copying of session entries.
FORMAT = 5
FORMAT_WITH_LEVEL = 6
# The format that release 0.1 wrote.
FORMAT_0_1 = 2
MAX_BYTES = 1 << 20  # The size limit of the file.
LEARN_SECONDS = 30.0  # How long a new replica waits for the controllers to supply the cluster's id.
WARN_AFTER_SECONDS = 2.0  # After this much of that time, it logs why they have not.
LOST_DISK_ADVICE = (
    "Treat this like a lost disk: move the directory away, start the replica again with the same command, "
    "and add it again with `shardkv admin member replace`"
)
RENUMBERING_ADVICE = (
    'If the whole cluster was renumbered, see "All addresses have changed" in docs/operations/failures.md'
)


class CannotStart(ErrorWithKind, kind="CannotStart"):
    """The process cannot start. The text says why in one line."""


class UnsupportedFormat(ValueError):
    """The directory belongs to another version of shardkv. The text says what to do."""


@dataclass(frozen=True)
class Identity:
    """The contents of identity.json."""

    cluster: str
    gid: int
    replica: int
    engine: str
    incarnation: int
    first: Mapping[int, str]  # The group's initial members. Empty for a replica that joined later.
    level: int = field(default=0, compare=False)  # The feature level, or 0 until an upgrade is recorded.

    @classmethod
    def new(cls, options: ProcessOptions, rng: Random) -> Identity:
        """The identity of a replica that is started for the first time with these options."""
        engine = "memory" if options.ephemeral else "rocksdb"
        disk = rng.getrandbits(64) or 1
        return cls(options.cluster, options.gid, options.replica, engine, disk, options.addresses)

    def disks(self, current_addresses: Mapping[int, str]) -> IncarnationTracker:
        """The tracker of the members' disk incarnations, in its initial state. `current_addresses` are the
        initial members' addresses according to this start's options.
        """
        moved = {
            node: address for node, address in current_addresses.items() if self.first.get(node) != address
        }
        return IncarnationTracker(self.replica, self.incarnation, Membership.of(self.first), moved)

    def encode(self) -> bytes:
        fields: dict[str, object] = {
            "format": FORMAT,
            "cluster": self.cluster,
            "gid": self.gid,
            "replica": self.replica,
            "engine": self.engine,
            "incarnation": format_incarnation(self.incarnation),
            "first_members": {str(node): address for node, address in sorted(self.first.items())},
        }
        if self.level:
            fields |= {"format": FORMAT_WITH_LEVEL, "level": self.level}
        return json.dumps({**fields, "crc32c": _checksum(fields)}, indent=1).encode() + b"\n"

    @classmethod
    def decode(cls, data: bytes) -> Identity:
        """Raises ValueError if the file is corrupt or has another format."""
        try:
            fields = parse_json(data, MAX_BYTES)
        except ValueError:
            problem = "is cut short or overwritten" if data.strip(b"\0 \n") else "is empty"
            raise ValueError(
                f"corrupt: the file {problem}, so it does not say which replica the data belongs to. "
                f"{LOST_DISK_ADVICE}"
            ) from None
        if not isinstance(fields, dict):
            raise ValueError("the file has no identity")
        if fields.get("format") == FORMAT_0_1:
            raise UnsupportedFormat(
                "this is data of shardkv 0.1: `shardkv upgrade DIR` brings it into a new cluster"
            )
        # Check the format first, because formats before 4 have no checksum.
        if fields.get("format") not in (FORMAT, FORMAT_WITH_LEVEL):
            raise UnsupportedFormat(
                f"format {fields.get('format')}, this program reads {FORMAT} and {FORMAT_WITH_LEVEL}: "
                "start the version that wrote it"
            )
        if fields.pop("crc32c", None) != _checksum(fields):
            raise ValueError(f"corrupt: the file does not match its checksum. {LOST_DISK_ADVICE}")
        return cls(
            cluster=fields["cluster"],
            gid=fields["gid"],
            replica=fields["replica"],
            engine=fields["engine"],
            incarnation=int(fields["incarnation"], 16),
            first={int(node): address for node, address in fields["first_members"].items()},
            level=fields.get("level", 0),
        )


def _checksum(fields: Mapping[str, object]) -> str:
    return f"{google_crc32c.value(json.dumps(fields, sort_keys=True).encode()):08x}"


def open_data(path: Path) -> RealDirectory:
    """Open a replica's data directory, creating it if it is missing. Raises CannotStart for a bad path."""
    try:
        return RealDirectory(path)
    except OSError as error:
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):  # The directory may have the data.
            raise CannotStart(f"--data {path} cannot be used: {describe_os_error(error)}") from None
        if error.errno not in BAD_PATH_ERRNOS:
            raise
        raise CannotStart(
            f"--data {path} cannot be used: {error.strerror}: {os.fsdecode(error.filename or path)}. "
            "Choose a directory that this user can create and write"
        ) from None


def read_identity(directory: Directory, where: str) -> Identity | None:
    """The identity of a directory, or None if it is new. Raises WrongDirectory."""
    names = directory.names()
    if IDENTITY in names:
        try:
            return Identity.decode(directory.read(IDENTITY))
        except (ValueError, Unreadable) as error:
            raise WrongDirectory(f"{where}/{IDENTITY}: {error}") from None
    if "state" in names or not is_log_empty(directory):
        raise WrongDirectory(f"{where} has a replica's data but no {IDENTITY}. {LOST_DISK_ADVICE}")
    return None


async def adopt_directory(directory: Directory, wanted: Identity, where: str) -> Identity:
    """Check that the directory belongs to this replica, or initialize a new one. Returns its identity.

    Raises WrongDirectory for another replica's data or for different initial members. Raises CorruptLog if the
    directory is this replica's but its log is missing, because the replica's votes and acknowledged entries are
    lost with it.
    """
    found = read_identity(directory, where)
    if found is None:
        await create_log(directory, Random(wanted.incarnation))
        await directory.replace(IDENTITY, wanted.encode())
        return wanted
    if replace(found, incarnation=0, first={}) != replace(wanted, incarnation=0, first={}):
        raise WrongDirectory(f"{where} belongs to {_describe(found)}, not to {_describe(wanted)}")
    # A start with --join names no members, and so changes none. It only gives this replica's current address.
    if wanted.first and wanted.first.keys() != found.first.keys():
        first = f"the members {_format_members(found.first)}" if found.first else "--join, as a later member"
        raise WrongDirectory(
            f"--peers names the members {_format_members(wanted.first)}, but {where} was first started with "
            f"{first}: a restart cannot change the members of a group; use `shardkv admin member`"
        )
    if not any(name.startswith("wal-") for name in directory.names()):
        raise CorruptLog("wal-*.log", 0, f"the log in {where} is missing")
    return found


def _describe(identity: Identity) -> str:
    return (
        f"replica {identity.replica} of group {identity.gid} of cluster {identity.cluster!r} "
        f"({identity.engine})"
    )


def _format_members(addresses: Mapping[int, str]) -> str:
    return ", ".join(f"{node} at {address}" for node, address in sorted(addresses.items()))


async def learn_cluster(
    directory: RealDirectory, options: ProcessOptions, secrets: Secrets, rng: Random
) -> str:
    """The id of the cluster to which the data belongs. A new replica gets it from the controllers.

    Raises AccessDenied, CannotStart, WrongDirectory.
    """
    found = read_identity(directory, str(options.data))
    if found is not None:
        return found.cluster
    dialer = TcpDialer(tls=options.tls, login=NodeLogin(options.member, secrets))
    client = ControllerClient(options.controllers, dialer, rng)
    try:
        try:
            await client.changes(0, 0.0, WARN_AFTER_SECONDS, limit=1)
        except ControllerUnavailable as error:
            log.warning("waits for the controllers, which know the cluster's id: %s", error)
            await client.changes(0, 0.0, LEARN_SECONDS - WARN_AFTER_SECONDS, limit=1)
    except ControllerUnavailable as error:
        raise CannotStart(
            f"cannot get the cluster's id from the controllers: {error}. Start the controllers, or use "
            "--cluster"
        ) from None
    except AccessDenied as error:
        raise AccessDenied(
            "the controllers reject this replica's login, so it has not started. Give it the cluster's "
            f"--secret-file, or TLS files from the cluster's CA. A controller replied: {error}"
        ) from None
    finally:
        await dialer.close()
    return client.cluster
