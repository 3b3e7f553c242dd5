"""Disaster recovery after a group has permanently lost its quorum, like etcd's `--force-new-cluster`.

It works on the data directory of a stopped replica, and makes that replica the only voter of its group. Writes
that only the lost replicas had are lost. The change of the log itself is in `raft/membership/recover.py`.

A running node stops its replicas for this (`process/directory/pauses.py`). All directories are checked before
any replica stops, and again before any is changed. Each change is one atomic append, and repeating it does no
harm. So an interrupted recovery can be repeated.
"""

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from random import Random

from shardkv.raft import DirectoryInUse, Entry, Index, Membership, RealDirectory, StorageError, wall_ms
from shardkv.raft.integrity.corruption import CorruptionHistory
from shardkv.raft.membership.recover import force_single_voter
from shardkv.raft.replica import membership_of
from shardkv.server.recovery.tail import Takeover, unproven_takeovers
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.machine import recovered_command as map_in_doubt
from shardkv.shardctrler.nodes.state import name_of
from shardkv.state.machine import ShardMachine, recovery_command
from shardkv.wire.rpc.resolver import is_missing_name
from shardkv.wire.util.address import split_address
from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.members.file_owner import as_owner_of
from shardkv_ops.admin.members.stored_members import StoredLog, UnlockedDirectory, read_stored_log
from shardkv_ops.planning.options import REINSTATED
from shardkv_ops.process.child import STOP_SECONDS
from shardkv_ops.process.directory.identity import Identity, read_identity
from shardkv_ops.process.directory.pauses import DirectoryLock, has_pausing_node, is_pause_requested
from shardkv_ops.process.directory.recovered_members import record_recovery
from shardkv_ops.process.file_names import ABANDONED, IDENTITY, NODE_FILE
from shardkv_ops.process.options import CONTROLLER_GROUP
from shardkv_ops.process.serving.wiring import store_of

# The timeout of the connection attempt that tests whether another member is running.
CONNECT_SECONDS = 1.0
PAUSE_SECONDS = 3 * STOP_SECONDS  # A node that has not stopped a replica in this time is frozen.
POLL_SECONDS = 0.05  # A lock that another process holds is tried at this interval.


@dataclass(frozen=True, slots=True)
class _Survivor:
    """A replica that is to become the only voter of its group."""

    data: Path
    identity: Identity
    is_of_node: bool
    has_running_node: bool  # Its node runs, and stops it on request.


async def recover_replicas(paths: Sequence[Path], address: str, force: bool) -> str:
    """Make the replica in each directory the only voter of its group. Returns instructions for the operator.

    `address` is the replica's own; it may be empty if the log records it. `force` skips the checks that the
    other members are stopped, and that a corrupt log loses no intact entries.

    Raises Failed, StorageError, OSError.
    """
    distinct = {path.resolve(): path for path in paths}
    # All calls lock in the same order, so they cannot deadlock.
    survivors = [_find_survivor(distinct[resolved]) for resolved in sorted(distinct)]
    _check_distinct_groups(survivors)
    # A dead machine costs a timeout, so each address is tried only once.
    objection_to = (lambda _: "") if force else cache(_why_it_may_run)
    with ExitStack() as locks:
        directories = {each.data: _lock_stopped(each, locks) for each in survivors if not each.has_running_node}
        logs: dict[Path, StoredLog] = {}
        for survivor in survivors:
            directory = directories.get(survivor.data) or UnlockedDirectory(survivor.data)
            logs[survivor.data] = _check(survivor, directory, address, objection_to, force)
        running = [each for each in survivors if each.has_running_node]
        directories |= await _pause(running, locks)
        for survivor in running:  # They may have changed until they stopped, and now allow a full check.
            logs[survivor.data] = _check(survivor, directories[survivor.data], address, objection_to, force)
        lines = []
        for survivor in survivors:
            with as_owner_of(survivor.data):
                directory = directories[survivor.data]
                index, before = await _make_only_voter(directory, survivor.identity, address)
                await record_recovery(directory, read_stored_log(directory, survivor.identity).membership)
            if corruption := logs[survivor.data].corruption:
                lines.append(f"{survivor.data}: kept the intact part of a corrupt log: {corruption}")
            lines.append(_describe(survivor, index, before))
    return "\n".join([*lines, *_next_steps_on_nodes(survivors)])


# ---- Checks


def _find_survivor(data: Path) -> _Survivor:
    identity = read_identity(UnlockedDirectory(data), str(data))
    if identity is None:
        raise Failed(
            f"{data} is not the data directory of a replica: it has no {IDENTITY}{_subdirectory_hint(data)}"
        )
    parent = data.resolve().parent
    is_of_node = (parent / NODE_FILE).is_file()
    if is_of_node and is_pause_requested(data):
        raise Failed(f"{data} is in use by another command, such as `recover`: wait until that has ended")
    return _Survivor(data, identity, is_of_node, has_running_node=is_of_node and has_pausing_node(parent))


def _subdirectory_hint(data: Path) -> str:
    """Return a hint that names a replica's directory, if `data` is the directory of a whole cluster."""
    if (data / NODE_FILE).is_file():
        return ". It belongs to a node, and `shardkv status` names the directories below it to recover"
    below = next(data.glob(f"*/{IDENTITY}"), None)
    return f". Choose one below it, such as {below.parent}" if below is not None else ""


def _check_distinct_groups(survivors: Sequence[_Survivor]) -> None:
    """Two only voters of one group would each accept writes."""
    first_of: dict[tuple[str, int], _Survivor] = {}
    for survivor in survivors:
        first = first_of.setdefault((survivor.identity.cluster, survivor.identity.gid), survivor)
        if first is not survivor:
            raise Failed(
                f"{first.data} and {survivor.data} are both replicas of {name_of(survivor.identity.gid)}, but "
                "only one can continue: give the one that `shardkv status` names"
            )


def _check(
    survivor: _Survivor, directory: RealDirectory, address: str, objection_to: Callable[[str], str], force: bool
) -> StoredLog:
    """Return the replica's log, or raise Failed if it may not be recovered. It may be running."""
    data, own_id = survivor.data, survivor.identity.replica
    if (data / ABANDONED).exists() and not (data / REINSTATED).exists():
        raise Failed(
            f"{data}: an earlier recovery has abandoned this replica, so it lacks all writes since then. "
            "Recover a replica of the recovered cluster instead. If none is left, create the file "
            f"{data / REINSTATED}, and repeat the command"
        )
    log = _read_log(survivor, directory)
    losses = [f"all of {name}, whose entries cannot be verified" for name in log.unverifiable]
    if log.dropped_entries:
        entries = plural(log.dropped_entries, "entry", "entries")
        losses.append(f"the last {entries} of the readable log, including intact ones")
    if losses and not force:
        raise Failed(
            f"{data}: {log.corruption}. A recovery would drop {', and '.join(losses)}. That can lose writes. "
            "Choose another replica, or restore a backup. Otherwise copy the directory, and add --force"
        )
    membership = log.membership
    # A member that runs may have newer writes, and a group whose majority is running needs no recovery.
    for node in membership.members():
        other = membership.addresses.get(node, "")
        if node != own_id and other and (objection := objection_to(other)):
            raise Failed(f"{data}: replica {node} {objection}")
    if not address and not membership.addresses.get(own_id):
        raise Failed(f"{data}: the log does not have this replica's address: give --address")
    return log


def _read_log(survivor: _Survivor, directory: RealDirectory) -> StoredLog:
    data = survivor.data
    try:
        with as_owner_of(data):
            if CorruptionHistory.load(directory).unrepaired is not None:
                raise Failed(
                    f"{data}: the state of this replica is corrupt: choose a replica without corruption"
                )
            return read_stored_log(directory, survivor.identity)
    except (StorageError, OSError) as error:
        may_be_running = isinstance(directory, UnlockedDirectory)
        advice = ". If its replica was writing meanwhile, repeat the command" if may_be_running else ""
        raise Failed(f"{data}: {error}{advice}") from error


def _why_it_may_run(address: str) -> str:
    """Return why the replica at this address may be running, and what to do. It is empty for a stopped one."""
    host, port = split_address(address)
    try:
        socket.create_connection((host, port), CONNECT_SECONDS).close()
    except socket.gaierror as error:
        if is_missing_name(error):  # The name of a pod or a cloud machine disappears with it.
            return ""
        return (
            f"may be running at {address}: the name server did not resolve {host} ({error.strerror}). Repair "
            "the name server, or use --force if you are sure that the replica is gone"
        )
    except OSError:
        return ""
    return (
        f"accepts connections at {address}: if it has its old data, the group may need no recovery. Stop it "
        "first, or use --force if it is another program"
    )


# ---- Locks


def _lock(data: Path, locks: ExitStack) -> RealDirectory:
    """Lock a replica's files until `locks` is closed. Raises DirectoryInUse."""
    with as_owner_of(data):
        return locks.enter_context(closing(RealDirectory(data)))


def _lock_stopped(survivor: _Survivor, locks: ExitStack) -> RealDirectory:
    """Lock a replica that no node would stop."""
    if not survivor.is_of_node:
        return _lock(survivor.data, locks)
    # The request keeps a node that starts meanwhile from running the replica. The files are safe without it.
    locks.enter_context(closing(DirectoryLock(survivor.data))).try_acquire()
    try:
        return _lock(survivor.data, locks)
    except DirectoryInUse as error:
        raise Failed(f"{survivor.data} is in use: stop its node, and repeat the command") from error


async def _pause(survivors: Sequence[_Survivor], locks: ExitStack) -> dict[Path, RealDirectory]:
    """Have the nodes stop these replicas until `locks` is closed, and lock their files."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + PAUSE_SECONDS

    async def wait_for(data: Path) -> None:
        if clock() >= deadline:
            raise Failed(
                f"{data} is still in use after {PAUSE_SECONDS:g} s, so nothing is changed. Its node may be "
                "frozen: restart the node, and repeat the command"
            )
        await asyncio.sleep(POLL_SECONDS)

    # All requests come first, so that the replicas stop at the same time. They are also released last, so the
    # node finds the files unlocked.
    for survivor in survivors:
        request = locks.enter_context(closing(DirectoryLock(survivor.data)))
        while not request.try_acquire():
            await wait_for(survivor.data)
    directories: dict[Path, RealDirectory] = {}
    for survivor in survivors:
        while survivor.data not in directories:
            try:
                directories[survivor.data] = _lock(survivor.data, locks)
            except DirectoryInUse:
                await wait_for(survivor.data)
    return directories


# ---- The change


async def _make_only_voter(
    directory: RealDirectory, identity: Identity, address: str
) -> tuple[Index, Membership]:
    """Returns the index of the new membership's entry, and the previous membership."""
    machine = store_of(directory, identity.gid, identity.engine == "memory").open()

    def command(entries: Sequence[Entry]) -> bytes:
        """Return the command that records the recovery in the state machine."""
        if isinstance(machine, ControllerMachine):
            return map_in_doubt(machine)
        return recovery_command(machine, entries, wall_ms()) if isinstance(machine, ShardMachine) else b""

    def unproven(tail: Sequence[Entry]) -> list[Takeover]:
        return unproven_takeovers(machine.ownership, tail) if isinstance(machine, ShardMachine) else []

    try:
        known = membership_of(machine, Membership.of(identity.first))
        return await force_single_voter(
            directory,
            Random(),
            id=identity.replica,
            incarnation=identity.incarnation,
            address=address,
            applied=machine.applied,
            known=known,
            command=command,
            is_recovering=isinstance(machine, ShardMachine),
            unproven=unproven,
        )
    finally:
        machine.close()


def _describe(survivor: _Survivor, index: Index, before: Membership) -> str:
    replica, gid = survivor.identity.replica, survivor.identity.gid
    if survivor.is_of_node:
        return f"replica {replica} of {name_of(gid)} is the only voter from entry {index} on"
    lost = [str(node) for node in before.members() if node != replica]
    if not lost:
        never = "the others again on their old data"
    elif len(lost) == 1:
        never = f"replica {lost[0]} again on its old data"
    else:
        never = f"replicas {', '.join(lost)} again on their old data"
    text = (
        f"replica {replica} of group {gid} is the group's only voter from entry {index} on. Never start "
        f"{never}. Start this replica as before"
    )
    if gid == CONTROLLER_GROUP:
        text += ", then run `shardkv admin rebuild-map`: the groups may know newer changes of the map"
    return text


def _next_steps_on_nodes(survivors: Sequence[_Survivor]) -> list[str]:
    of_nodes = [each for each in survivors if each.is_of_node]
    if not of_nodes:
        return []
    is_running = all(each.has_running_node for each in of_nodes)
    start = "The node now restarts these replicas" if is_running else "Start the node"
    return [
        f"Never start the other replicas' old disks again. {start}. Then `shardkv status` names the next step"
    ]
