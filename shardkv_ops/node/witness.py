"""The giving side of abandonment notices. `abandonment.py` describes the protocol, and has the safety argument.

A *witness* is a node with a replica whose log lists abandoned replicas. It replies to questions, invites the
missing nodes to ask, and reports the old machines that it has noticed in its heartbeats, for `status`.

The cluster's secret may be renewed after a recovery, and an old machine trusts only the old one. So a witness
seals each notice as soon as it can, and keeps the result in the file `sealed-notices`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from shardkv.raft import Directory, StorageError
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerUnavailable
from shardkv.wire.calls import Code, HandshakeFailed, Unreachable, ok_reply, reject
from shardkv.wire.util.checked_file import pack_file, unpack_file
from shardkv.wire.util.tasks import run_each
from shardkv_ops.node.abandonment import (
    INVITATION,
    MAX_CONCURRENT_CALLS,
    Channel,
    LocalNode,
    ReplicaFiles,
    batches,
    check_address,
    fingerprint,
    recovered_membership,
    seal_directory,
)
from shardkv_ops.planning.options import NodeOptions

SEALED_NOTICES = "sealed-notices"
MAGIC, VERSION = b"SKVNOTES", 1
MAX_OLD_MACHINES = 32  # A heartbeat reports at most this many, because callers without a login name them.
INVITATIONS_PER_SECOND = 8  # With more silent nodes than this, each is invited less often.


@dataclass(frozen=True, slots=True)
class _Abandoned:
    """An abandoned replica, and the incarnations of all replicas in the membership that lists it."""

    directory: pb.ReplicaDirectory
    known: frozenset[int]


class Witness:
    """Gives notices for the replicas that the logs on this node list as abandoned."""

    def __init__(
        self,
        local: LocalNode,
        files: ReplicaFiles,
        channel: Channel,
        options: NodeOptions,
        directory: Directory,
        list_nodes: Callable[[], Awaitable[pb.NodeList]],
    ) -> None:
        """`directory` is the node's own. `list_nodes` calls the controllers."""
        self._local = local
        self._files = files
        self._channel = channel
        self._options = options
        self._directory = directory
        self._list_nodes = list_nodes
        self._clock = asyncio.get_running_loop().time
        self._sealed = _load_sealed(directory)  # The oldest sealed notice for each incarnation.
        self._has_unstored_notices = False
        self._missing: set[str] = set()  # The nodes that sent no heartbeats, as of the controllers' last list.
        self._is_list_current = False
        self._invited_at: dict[str, float] = {}  # When each missing node last replied to an invitation.
        self._old_machines: dict[str, tuple[pb.OldMachine, float]] = {}  # Each has the time of its last sign.

    def _abandoned(self) -> Iterator[_Abandoned]:
        """A replica that was never in contact has no recorded incarnation, so no notice can name it."""
        for own in self._local.due_replicas:
            membership = recovered_membership(self._files, own)
            if membership is None:
                continue
            known = frozenset((*membership.incarnations.values(), *membership.abandoned.values()))
            for number, incarnation in sorted(membership.abandoned.items()):
                if incarnation:
                    directory = pb.ReplicaDirectory(
                        founding=self._local.founding, gid=own.gid, replica=number, incarnation=incarnation
                    )
                    yield _Abandoned(directory, known)

    def abandoned_replicas(self) -> list[tuple[int, int]]:
        """The group and the number of each abandoned replica. The node's replicas announce them to clients."""
        return sorted({(each.directory.gid, each.directory.replica) for each in self._abandoned()})

    # ---- Questions

    async def handle_question(self, payload: bytes) -> bytes:
        """Serve `node.abandoned`."""
        try:
            question = pb.AbandonmentQuestion.FromString(payload)
            check_address(question.address)
        except (DecodeError, ValueError) as error:
            return reject(Code.BAD_REQUEST, f"malformed request: {error}")
        by_incarnation = {each.directory.incarnation: each for each in question.replicas}
        reply = pb.AbandonmentReply()
        stopped = []
        for abandoned in self._abandoned():
            directory = abandoned.directory
            asked = by_incarnation.get(directory.incarnation)
            if asked is None or asked.directory != directory:
                continue
            stopped.append(asked.is_stopped)
            known_peer = min(abandoned.known.intersection(asked.peers), default=0)
            reply.notices.add(sealed=seal_directory(self._channel.secrets, directory), known_peer=known_peer)
            if directory.incarnation in self._sealed:
                reply.notices.add(sealed=self._sealed[directory.incarnation], known_peer=known_peer)
        if stopped:
            self._record(question.address, pb.OldMachine.STOPPED if all(stopped) else pb.OldMachine.RUNNING)
        return ok_reply(reply.SerializeToString())

    # ---- Old machines

    def _record(self, address: str, state: pb.OldMachine.State) -> None:
        self._old_machines.pop(address, None)  # The entries stay in the order of their times.
        self._old_machines[address] = pb.OldMachine(address=address, state=state), self._clock()
        if len(self._old_machines) > MAX_OLD_MACHINES:
            del self._old_machines[next(iter(self._old_machines))]

    def old_machines(self) -> list[pb.OldMachine]:
        """The old machines that still run. Each is invited again well before its entry would expire."""
        oldest = self._clock() - 3 * self._options.unreachable_seconds
        return [machine for machine, seen_at in self._old_machines.values() if seen_at > oldest]

    # ---- Invitations

    async def follow_missing_nodes(self) -> None:
        """Keep the list of the nodes to invite up to date, until cancelled. It includes decommissioned ones."""
        while True:
            if not any(self._abandoned()):
                await asyncio.sleep(self._options.heartbeat_seconds)
                continue
            try:
                listed = (await self._list_nodes()).nodes
            except AccessDenied, BadQuery, ControllerUnavailable, DecodeError:
                self._is_list_current = False
            else:
                reachable = {each.node.address for each in listed if each.is_reachable}
                self._missing = {each.node.address for each in listed} - reachable
                self._is_list_current = True
            await asyncio.sleep(self._options.unreachable_seconds)

    async def invite_missing_nodes(self) -> None:
        """Invite the missing nodes, and seal new notices, until cancelled."""
        previous: list[pb.ReplicaDirectory] = []
        while True:
            abandoned = [each.directory for each in self._abandoned()]
            if abandoned != previous:
                previous = abandoned
                self._invited_at.clear()
            await self._seal_new(abandoned)
            addresses = self._due_addresses() if abandoned else []
            await self._invite(addresses, sorted({fingerprint(each.incarnation) for each in abandoned}))
            await asyncio.sleep(max(self._options.heartbeat_seconds, len(addresses) / INVITATIONS_PER_SECOND))

    def _due_addresses(self) -> list[str]:
        """Without a list from the controllers, any node may be missing. One that has replied can wait."""
        missing = self._missing if self._is_list_current else self._missing.union(self._local.other_nodes)
        oldest = self._clock() - self._options.unreachable_seconds
        self._invited_at = {address: at for address, at in self._invited_at.items() if at > oldest}
        return sorted(missing.difference(self._invited_at, [self._local.node.address]))

    async def _invite(self, addresses: list[str], fingerprints: list[bytes]) -> None:
        async def invite(address: str) -> None:
            try:
                for batch in batches(fingerprints):
                    invitation = pb.AbandonmentInvitation(address=self._local.node.address, fingerprints=batch)
                    payload = invitation.SerializeToString()
                    reply = await self._channel.dialer.call(
                        address, INVITATION, payload, self._options.call_seconds
                    )
                    if reply[:1] == bytes([Code.RETRY]):
                        return
                    if reply[:1] != bytes([Code.OK]):
                        self._record(address, pb.OldMachine.OLD_RELEASE)
            except HandshakeFailed:
                pass  # The address may belong to another cluster by now, which should not be disturbed often.
            except Unreachable:
                return
            self._invited_at[address] = self._clock()

        await run_each(addresses, invite, MAX_CONCURRENT_CALLS)

    # ---- Sealed notices

    async def _seal_new(self, abandoned: list[pb.ReplicaDirectory]) -> None:
        if not self._channel.secrets:
            return
        for directory in abandoned:
            if directory.incarnation not in self._sealed:
                self._sealed[directory.incarnation] = seal_directory(self._channel.secrets, directory)
                self._has_unstored_notices = True
        if self._has_unstored_notices:
            contents = pb.SealedNotices(by_incarnation=self._sealed).SerializeToString(deterministic=True)
            with suppress(OSError, StorageError):  # The next round tries again.
                await self._directory.replace(SEALED_NOTICES, pack_file(MAGIC, VERSION, contents))
                self._has_unstored_notices = False


def _load_sealed(directory: Directory) -> dict[int, bytes]:
    """If the file is lost, the notices are sealed again with the present secret."""
    if SEALED_NOTICES not in directory.names():
        return {}
    try:
        contents = unpack_file(MAGIC, VERSION, directory.read(SEALED_NOTICES))
        return dict(pb.SealedNotices.FromString(contents).by_incarnation)
    except OSError, ValueError, DecodeError:
        return {}
