"""Abandonment notices: they stop the old replicas on a machine that returns after `shardkv recover`.

This is node fencing, done by the old machine itself. A recovery continues a group without its other replicas,
which may be a majority. If their machines return, they would form a second cluster. The controllers' orders
and Raft's own notification (`raft/membership/incarnations.py`) both need a login, which an old machine may have
lost. So these two calls need none (`notice_port.py`):

    node.abandoned   A node names its replicas, and gets a *notice* for each that the callee knows as abandoned.
    node.ask_me      A node that knows abandoned replicas invites another one to make the first call.

A starting node asks all nodes that it knows before it starts a replica, waits briefly for their replies, and
asks the silent ones again until they have replied. A node that knows abandoned replicas, a *witness*, keeps
inviting the nodes that the controllers miss. That reaches a machine that was only cut off, or that knows none
of today's nodes. In a cluster that was never recovered, only a start causes any calls.

A notice must never stop a replica that is in use. These rules ensure that:

1. **A notice is first-hand.** A witness gives one only for what the log of one of its own running replicas says
   (`process/directory/recovered_members.py`), and never passes on a notice. So no node can be used to launder
   one.
2. **The witness is authenticated.** Under TLS, it needs a node's certificate that the asking node does not know
   to be revoked. With a secret, the notice must be sealed with one that the asking node accepts. With neither,
   any process can pose as a node anyway. An invitation proves nothing, and only causes a question. A node
   never asks one that it knows to be decommissioned, so a recovery of a retired disk stops nothing.
3. **A notice names the founding, the group, the replica and its incarnation.** That this directory was
   abandoned stays true for ever, so a replay is harmless, and cannot match any other directory.
4. **A recovery overrides the notices from before it.** If the first survivor is lost too, the operator may
   recover an abandoned replica. Then each of two histories has abandoned the other's survivor. So a replica
   whose own log has a recovery obeys only a witness that knows one of its *peers*, the other members in that
   log. They have all joined after that recovery, so only a history that continues it can know them. Neither of
   two rival histories stops the other, and `status` reports the rival.

A caller learns nothing but the fate of directories whose random incarnations it already knows.

The node stops an abandoned replica at once, and creates the empty file `abandoned` in its directory. Until that
succeeds, it remembers the notice in memory, and a restart asks again. It deletes nothing. An operator exempts a
directory from all notices by creating the file `reinstated` in it.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import count
from typing import Protocol

from google.protobuf.message import DecodeError

from shardkv.raft import Membership
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import describe_replica, directory_name
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import CallResult
from shardkv.wire.security.sealing import seal, unseal
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.util.address import split_address
from shardkv.wire.util.backoff import delay_after
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.tasks import cancel_and_wait, run_each
from shardkv_ops.planning.options import REINSTATED, NodeOptions
from shardkv_ops.process.directory import recovered_members
from shardkv_ops.process.file_names import ABANDONED, RECOVERED_MEMBERS

log = logging.getLogger("shardkv.node.abandonment")

QUESTION, INVITATION = "node.abandoned", "node.ask_me"
NOTICE_CALLS = (QUESTION, INVITATION)
SEALING_PURPOSE = "abandonment notice"
MAX_CONCURRENT_CALLS = 64  # A node asks or invites at most this many others at once.
# A request names at most this many replicas, so that it fits into the limit for callers without a login.
MAX_REPLICAS_PER_CALL = 64
MAX_ADDRESS_LENGTH = 300


class ReplicaFiles(Protocol):
    """Access to small files in the directory of a replica, which may be running."""

    def read_file(self, replica: pb.Assignment, name: str) -> bytes:
        """Raises OSError, which is FileNotFoundError if there is no such file."""

    async def create_marker(self, replica: pb.Assignment, name: str) -> None:
        """Create an empty file durably. Raises OSError."""


class LocalNode(Protocol):
    """What the notices need to know about their node. `NodeAgent` implements it."""

    node: pb.Node

    @property
    def founding(self) -> int: ...

    @property
    def due_replicas(self) -> Sequence[pb.Assignment]:
        """The replicas that are assigned to run here, and whose directories are intact."""

    @property
    def other_nodes(self) -> Sequence[str]:
        """The addresses of all other nodes that this one knows."""

    @property
    def retired_nodes(self) -> Sequence[str]:
        """The addresses of the nodes that this one knows to be decommissioned."""


@dataclass(frozen=True, slots=True)
class Channel:
    """How a node reaches the others without a login, and seals and checks their notices."""

    dialer: Dialer
    secrets: Secrets  # It is empty under TLS, where the dialer authenticates the witness.


def recovered_membership(files: ReplicaFiles, replica: pb.Assignment) -> Membership | None:
    """The replica's membership, or None if its log has no recovery.

    An unreadable file counts as a membership without anybody, with which a replica gives and obeys no notice.
    """
    try:
        return recovered_members.decode(files.read_file(replica, RECOVERED_MEMBERS))
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        return Membership(frozenset())


def fingerprint(incarnation: int) -> bytes:
    """Stands for an incarnation in an invitation, whose receiver is not authenticated."""
    return blake2b(incarnation.to_bytes(8), digest_size=8).digest()


def check_address(address: str) -> None:
    """Raise ValueError unless an address from a caller without a login can be dialled and shown."""
    if len(address) > MAX_ADDRESS_LENGTH or not address.isprintable() or " " in address:
        raise ValueError("the caller's address is malformed")
    split_address(address)


def batches[Item](items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    for start in range(0, len(items), MAX_REPLICAS_PER_CALL):
        yield items[start : start + MAX_REPLICAS_PER_CALL]


class NoticeReceiver:
    """Asks other nodes whether this node's replicas were abandoned, and remembers their notices."""

    def __init__(
        self,
        local: LocalNode,
        files: ReplicaFiles,
        channel: Channel,
        options: NodeOptions,
        stop: Callable[[pb.Assignment], None],
    ) -> None:
        """`stop` begins to stop a replica's process, if it has one."""
        self._local = local
        self._files = files
        self._channel = channel
        self._options = options
        self._stop = stop
        # The abandoned replicas that have no file yet, each with its recovered membership at that time.
        self._unmarked: dict[int, Membership | None] = {}
        self._invitations: dict[str, asyncio.Task[bool]] = {}  # The questions to the nodes that invited us.
        self._overruled: set[int] = set()  # The replicas that `log_overruled` has reported.
        self.has_asked_all = asyncio.Event()

    def is_stopped(self, replica: pb.Assignment) -> bool:
        """Whether a notice forbids the replica to run."""
        is_abandoned = self._is_unmarked(replica) or self._has_file(replica, ABANDONED)
        return is_abandoned and not self._has_file(replica, REINSTATED)

    def _is_unmarked(self, replica: pb.Assignment) -> bool:
        """A recovery of the replica changes its membership, and so voids the notice (rule 4)."""
        if replica.replica not in self._unmarked:
            return False
        return self._unmarked[replica.replica] == recovered_membership(self._files, replica)

    def _has_file(self, replica: pb.Assignment, name: str) -> bool:
        try:
            self._files.read_file(replica, name)
        except OSError:
            return False
        return True

    def log_overruled(self, replica: pb.Assignment) -> None:
        """Say once why the file `reinstated` does not start a replica that this node was ordered to stop."""
        if replica.replica not in self._overruled and self._has_file(replica, REINSTATED):
            self._overruled.add(replica.replica)
            log.error(
                "the file `%s` does not start %s, because the controllers have ordered this node to stop it. "
                "If too few other replicas of its group start, restore a backup",
                REINSTATED,
                describe_replica(replica),
            )

    async def store_markers(self) -> None:
        """Create the missing files `abandoned`. The next call retries those that fail, as on a full disk."""
        if not self._unmarked:
            return
        for replica in self._local.due_replicas:
            with suppress(OSError):
                if self._is_unmarked(replica):
                    await self._files.create_marker(replica, ABANDONED)
                    self._unmarked.pop(replica.replica, None)

    # ---- Questions

    async def ask_all(self) -> None:
        """Ask every known node about the replicas with which this one starts, until each has replied."""
        options = self._options
        silent = list(self._local.other_nodes) if self._local.due_replicas else []

        async def ask(address: str) -> None:
            if await self._ask(address):
                silent.remove(address)

        for attempt in count():
            await run_each(list(silent), ask, MAX_CONCURRENT_CALLS)
            self.has_asked_all.set()
            if not silent:
                return
            await asyncio.sleep(delay_after(attempt, (options.heartbeat_seconds, options.unreachable_seconds)))
            known = set(self._local.other_nodes)
            silent = [address for address in silent if address in known]

    async def handle_invitation(self, payload: bytes) -> bytes:
        """Serve `node.ask_me`. Only a caller that knows the incarnation of a replica here causes a question."""
        try:
            invitation = pb.AbandonmentInvitation.FromString(payload)
            check_address(invitation.address)
        except (DecodeError, ValueError) as error:
            return reject(Code.BAD_REQUEST, f"malformed request: {error}")
        own = {fingerprint(replica.incarnation) for replica in self._local.due_replicas}
        is_retired = invitation.address in self._local.retired_nodes
        if is_retired or own.isdisjoint(invitation.fingerprints):
            return ok_reply(b"")
        self._invitations = {address: task for address, task in self._invitations.items() if not task.done()}
        if invitation.address in self._invitations or len(self._invitations) >= MAX_CONCURRENT_CALLS:
            return reject(Code.RETRY, "this node is still waiting for earlier replies")
        # The question goes on if the witness stops waiting.
        question = asyncio.get_running_loop().create_task(self._ask(invitation.address))
        self._invitations[invitation.address] = question
        has_replied = await shielded(question)
        return ok_reply(b"") if has_replied else reject(Code.RETRY, "the question has got no reply")

    async def close(self) -> None:
        await cancel_and_wait(*self._invitations.values())

    async def _ask(self, address: str) -> bool:
        """Ask one node, and obey its notices. Returns whether it has replied."""
        try:
            for replicas in batches(self._local.due_replicas):
                if self._obey(await self._fetch_notices(address, replicas), address):
                    await self.store_markers()
                    await self._fetch_notices(address, replicas)  # This reports that they have stopped.
        except Unreachable:
            return False
        return True

    async def _fetch_notices(
        self, address: str, replicas: Sequence[pb.Assignment]
    ) -> Sequence[pb.AbandonmentNotice]:
        """Raises Unreachable. A node that rejects the call counts as having no notices."""
        question = pb.AbandonmentQuestion(address=self._local.node.address)
        for replica in replicas:
            question.replicas.add(
                directory=self._directory_of(replica),
                peers=self._peers_of(replica) or (),
                is_stopped=self.is_stopped(replica),
            )
        payload = question.SerializeToString()
        reply = await self._channel.dialer.call(address, QUESTION, payload, self._options.call_seconds)
        result = CallResult.of(address, reply)
        if result.code is Code.OK:
            with suppress(ValueError, DecodeError):
                return pb.AbandonmentReply.FromString(result.body).notices
        return ()

    def _directory_of(self, replica: pb.Assignment) -> pb.ReplicaDirectory:
        return pb.ReplicaDirectory(
            founding=self._local.founding,
            gid=replica.gid,
            replica=replica.replica,
            incarnation=replica.incarnation,
        )

    def _peers_of(self, replica: pb.Assignment) -> Collection[int] | None:
        """The incarnations of the replica's peers, or None if its log has no recovery."""
        membership = recovered_membership(self._files, replica)
        if membership is None:
            return None
        return sorted(set(membership.incarnations.values()) - {replica.incarnation})

    # ---- Notices

    def _obey(self, notices: Sequence[pb.AbandonmentNotice], witness: str) -> bool:
        """Stop the replicas for which there are valid notices. Returns whether any of them could still run."""
        has_stopped = False
        for replica in self._local.due_replicas if notices else ():
            is_exempt = self.is_stopped(replica) or self._has_file(replica, REINSTATED)
            if is_exempt or not any(self._is_valid(notice, replica) for notice in notices):
                continue
            self._unmarked[replica.replica] = recovered_membership(self._files, replica)
            self._stop(replica)
            has_stopped = True
            log.error("node %s reports that %s", witness, describe_abandonment(replica))
        return has_stopped

    def _is_valid(self, notice: pb.AbandonmentNotice, replica: pb.Assignment) -> bool:
        """Check rules 2 to 4."""
        try:
            named = pb.ReplicaDirectory.FromString(
                unseal(self._channel.secrets, SEALING_PURPOSE, notice.sealed)
            )
        except ValueError, DecodeError:
            return False
        if named != self._directory_of(replica):
            return False
        peers = self._peers_of(replica)
        return peers is None or notice.known_peer in peers


def seal_directory(secrets: Secrets, directory: pb.ReplicaDirectory) -> bytes:
    return seal(secrets, SEALING_PURPOSE, directory.SerializeToString(deterministic=True))


def describe_abandonment(replica: pb.Assignment) -> str:
    return (
        f"`shardkv recover` has abandoned {describe_replica(replica)}, so it stays stopped, and its data is "
        "kept. Give this machine an empty disk, or turn it off. Only if the recovered cluster is gone for "
        f"good, start it again by creating the file {directory_name(replica)}/{REINSTATED} in the node's --data"
    )
