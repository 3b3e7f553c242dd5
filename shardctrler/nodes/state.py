"""The replicated state of a cluster of nodes: the nodes, the replicas' assignments, and the settings.

The state is deterministic, and makes no decisions. The leader computes a `NodeChange` from one version of it,
and the change is applied only to that version (compare-and-swap). So a deposed leader cannot commit an outdated
plan. Stored messages are never modified: a change replaces them.
"""

import zlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts, Role
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import Gid, Group
from shardkv.wire.util.address import split_address

MAX_ZONE_LENGTH = 64
MAX_EVENTS = 1000  # The history of the nodes has this many entries.
# A node runs the replicas that are in these states.
RUNNING = frozenset((pb.Assignment.MEMBER, pb.Assignment.JOINING, pb.Assignment.UNDECIDED))


def changed[Record: (pb.Node, pb.Assignment, pb.Settings, pb.NodeEvent, pb.NodeFile)](
    record: Record, **fields: Any
) -> Record:
    """A copy of a message with some scalar fields replaced."""
    copy = type(record)()
    copy.CopyFrom(record)
    for name, value in fields.items():
        setattr(copy, name, value)
    return copy


def is_probe(replica: pb.Assignment) -> bool:
    """Whether an abandoned replica still runs, so that the controllers notice when its node becomes usable."""
    return replica.is_probe and replica.state == pb.Assignment.KEPT


def as_order(replica: pb.Assignment) -> pb.Assignment:
    """The assignment as its node gets it. A probe gets a state in which the nodes of every release run it."""
    return changed(replica, state=pb.Assignment.UNDECIDED) if is_probe(replica) else replica


def name_of(gid: Gid) -> str:
    return f"group {gid}" if gid else "the controller group"


def describe_replica(replica: pb.Assignment) -> str:
    return f"replica {replica.replica} of {name_of(replica.gid)} at {replica.address}"


def checksum_of(addresses: Iterable[str]) -> int:
    """Stands for a list of nodes in a heartbeat, so that the list is sent only when it has changed."""
    return zlib.crc32(",".join(addresses).encode())


def directory_name(replica: pb.Assignment) -> str:
    return f"group-{replica.gid}-{replica.replica}" if replica.gid else f"controller-{replica.replica}"


def check_node(node: pb.Node) -> None:
    """Raise ValueError unless the planner can use this description of a node."""
    port = split_address(node.address)[1]
    if not node.id or not node.slots:
        raise ValueError("a node needs an id and at least one slot")
    if not port < node.first_port <= node.last_port < 1 << 16:
        raise ValueError(f"the ports {node.first_port} to {node.last_port} must lie between {port} and 65536")
    if len(node.zone) > MAX_ZONE_LENGTH or not node.zone.isprintable():
        raise ValueError(f"the name of a zone has at most {MAX_ZONE_LENGTH} printable characters")


def founding_accounts(founding: pb.Founding) -> Accounts:
    """The accounts with which a cluster begins. The verifier must be unsealed. Raises AdminRejection."""
    if not founding.admin:
        return Accounts()
    admin = ctl.SetUser(name=founding.admin, create=True, role=Role.ADMIN.value, verifier=founding.verifier)
    return Accounts().with_user(admin).with_access_control(True)


@dataclass
class NodeTable:
    """The controllers' state of the nodes. It stays empty in a cluster that was started by hand."""

    founding: int = 0
    generation: int = 0
    version: int = 0
    # The controllers were lost or recovered, so the nodes may know more than this table does.
    is_recovering: bool = False
    settings: pb.Settings = field(default_factory=pb.Settings)
    nodes: dict[int, pb.Node] = field(default_factory=dict)
    replicas: dict[int, pb.Assignment] = field(default_factory=dict)
    forced: set[Gid] = field(default_factory=set)  # Only an operator deletes these departed groups.
    events: list[pb.NodeEvent] = field(default_factory=list)
    _by_node: dict[int, list[pb.Assignment]] | None = None
    _addresses: tuple[list[str], int] | None = field(default=None, init=False, compare=False)
    _present: dict[int, pb.Node] | None = field(default=None, init=False, compare=False)

    def present_nodes(self) -> Mapping[int, pb.Node]:
        """All nodes, except for the decommissioned ones without a replica, which are kept for ever."""
        if self._present is None:
            holders = {replica.node for replica in self.replicas.values()}
            self._present = {
                id: node for id, node in self.nodes.items() if node.state != pb.Node.REMOVED or id in holders
            }
        return self._present

    def replicas_on(self, node: int) -> list[pb.Assignment]:
        if self._by_node is None:
            self._by_node = {}
            for _, replica in sorted(self.replicas.items()):
                self._by_node.setdefault(replica.node, []).append(replica)
        return self._by_node.get(node, [])

    def addresses(self) -> tuple[list[str], int]:
        """The addresses of the nodes that are not decommissioned, and their checksum."""
        if self._addresses is None:
            listed = sorted({node.address for node in self.nodes.values() if node.state != pb.Node.REMOVED})
            self._addresses = listed, checksum_of(listed)
        return self._addresses

    def as_group(self, gid: Gid) -> Group:
        """The group with the addresses of its voters, for a join."""
        own = [each for _, each in sorted(self.replicas.items()) if each.gid == gid]
        return Group(gid, tuple(each.address for each in own if each.state == pb.Assignment.MEMBER))

    def found(self, founding: pb.Founding, now_ms: int) -> None:
        """Begin with the record of `shardkv init`."""
        self.founding, self.generation = founding.id, founding.generation
        self.is_recovering = founding.generation > 0
        what = "the controllers start empty" if self.is_recovering else "the cluster is founded"
        change = pb.NodeChange(nodes=founding.nodes, replicas=founding.controllers, settings=founding.settings)
        change.events.add(what=f"{what} on {', '.join(node.address for node in founding.nodes)}")
        self.apply(change, now_ms)

    def check_version(self, change: pb.NodeChange) -> None:
        """Raise AdminRejection unless the change was computed from this state."""
        if change.version != self.version:
            raise AdminRejection(RejectionCode.OUTDATED, "the nodes have changed meanwhile: repeat the command")

    def apply(self, change: pb.NodeChange, now_ms: int) -> None:
        """Apply a change, except for its joins. The messages are copied, so that the change can be freed."""
        self.version += 1
        self._by_node = self._addresses = self._present = None
        self.nodes |= {node.id: changed(node) for node in change.nodes}
        self.replicas |= {replica.replica: changed(replica) for replica in change.replicas}
        for number in change.dropped:
            self.replicas.pop(number, None)
        if change.HasField("settings"):
            self.settings = changed(change.settings)
        self.events += [
            pb.NodeEvent(at_ms=event.at_ms or now_ms, user=event.user, what=event.what, reason=event.reason)
            for event in change.events
        ]
        del self.events[:-MAX_EVENTS]

    def record_leave(self, gids: Collection[Gid], remaining: int, is_forced: bool) -> None:
        """Fix the number of groups after `admin leave`, or the planner would create the groups again."""
        if self.founding and gids:
            self.version += 1
            self.settings = changed(self.settings, groups=remaining)
            self.forced.update(gids if is_forced else ())

    def record_rejoin(self, gids: Collection[Gid], count: int) -> None:
        """Invalidate a plan that would delete groups that have joined again, and count them."""
        if self.founding and gids:
            self.version += 1
            if self.settings.HasField("groups"):
                self.settings = changed(self.settings, groups=max(self.settings.groups, count))

    def begin_recovery(self) -> None:
        """Record that `shardkv recover` has run. A cluster without nodes has nothing to recover here."""
        if self.founding:
            self.version += 1
            self.is_recovering = True

    def finish_recovery(self, change: pb.NodeChange, departed: Collection[Gid], now_ms: int) -> None:
        """Replace all assignments, which may be outdated, by those that the nodes have reported."""
        self.replicas, self.is_recovering = {}, False
        self.forced.update(departed)
        self.apply(change, now_ms)

    def encode(self) -> bytes:
        if not self.founding:
            return b""
        contents = pb.NodeChange(
            version=self.version,
            nodes=[node for _, node in sorted(self.nodes.items())],
            replicas=[replica for _, replica in sorted(self.replicas.items())],
            settings=self.settings,
            events=self.events,
        )
        return pb.NodesState(
            founding=self.founding,
            generation=self.generation,
            is_recovering=self.is_recovering,
            forced=sorted(self.forced),
            contents=contents,
        ).SerializeToString(deterministic=True)

    @classmethod
    def decode(cls, data: bytes) -> NodeTable:
        state = pb.NodesState.FromString(data)
        table = cls(state.founding, state.generation, 0, state.is_recovering, forced=set(state.forced))
        table.apply(state.contents, 0)
        table.version = state.contents.version
        return table
