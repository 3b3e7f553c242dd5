"""The interface between a controller and the planner that places replicas on nodes."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from shardkv.raft import Replica
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.nodes.archiver import ArchiverRecord
from shardkv.shardctrler.service import Service
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.rpc.interface import Dialer


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannerContext:
    """What a controller gives to its planner."""

    replica: Replica
    machine: ControllerMachine
    cluster: str
    dialer: Dialer  # It calls the groups around broken links.
    # This proposes a change in which groups join, after it has checked them and chosen their shards.
    propose_join: Callable[[ctl.AdminRequest], Awaitable[bytes]]
    archiver_record: Callable[[], ArchiverRecord]
    on_event: Callable[[pb.NodeEvent], None]  # This gets each committed step.


class NodePlanner(Service, ABC):
    """The service for nodes and their operators. It changes the state (`state.py`) only through the log."""

    @abstractmethod
    def node_list(self) -> pb.NodeList:
        """The nodes as the leader sees them. Raises NotLeader in a cluster of nodes."""

    @abstractmethod
    async def commit(self, change: pb.NodeChange) -> str:
        """Commit a change. Returns the reason if it was rejected. Raises RaftError."""

    @abstractmethod
    def recovered_nodes(self, omitted: Collection[Gid]) -> tuple[bytes, list[str]]:
        """For `rebuild-map`: the encoded change that recovers the nodes, and its description.

        `omitted` has the known groups that the rebuilt map lacks.
        """

    @abstractmethod
    async def replace_lost_groups(self, before: pb.Settings) -> str:
        """Undo the effect of a loss on the number of groups. Returns a note for the operator if that fails."""
