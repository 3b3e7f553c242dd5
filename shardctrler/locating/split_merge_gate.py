"""Proposes admin requests, such as a move, at the controllers' leader. Only a split or merge waits first.

It waits until the shard's migration has finished, so that no key becomes unreachable. During a migration, the
source serves the shard under its old id, and has no record of splits and merges at the target. Clients would
request an id that no group serves yet. So the controllers' leader first queries the shard's group. The reply is
about the latest configuration, so it is valid only if no other change has been applied since, or is being
proposed.

Requests with `force` do not wait. The migration can then no longer be cancelled. Until it has ended, a clerk
needs seconds to find the keys (`client/core/transport/reported_shards.py`).

The balancer's operations need not wait either: the load reports show that their shards have arrived
(`balance/view.py`), and they are rejected if the map has changed since. But splits and merges wait for them, as
for any change.

The same wait makes a merge that names both shards exact: no other change can come between its check and its
log entry. So an interrupted request that is still waiting here, and its repetition, merge only once.
"""

import asyncio

from shardkv.raft import Busy, Replica
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.locating.whereabouts import poll_group
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Config, Group, Move, Shard, inside
from shardkv.wire.calls import CHANGE_MUST_WAIT
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util import backoff

STATUS_TIMEOUT_SECONDS = 0.4  # The timeout of a status call to a replica.
DEFAULT_WAIT_SECONDS = 0.5  # After this wait, the client gets the reason, and retries until its own timeout.
# If the client has sent its timeout, the leader waits for this fraction of it instead.
CLIENT_TIMEOUT_FRACTION = 0.8
# The minimum and maximum backoff between two polls of the group.
BACKOFF_SECONDS = (0.005, 0.1)
FORCE_HINT = "with --force a split or merge happens now, and keys are unavailable until the shard has arrived"


class SplitMergeGate:
    """Proposes admin requests at the leader, and holds back each split and merge until it is safe."""

    def __init__(self, replica: Replica, machine: ControllerMachine, dialer: Dialer) -> None:
        self._replica, self._machine, self._dialer = replica, machine, dialer
        self._proposals_in_flight = 0  # Each may change the map before a split or merge that is proposed now.

    async def propose(self, request: pb.AdminRequest, timeout: float = DEFAULT_WAIT_SECONDS) -> bytes:
        """Propose a request and return its reply.

        Raises RaftError. That is Busy, with the reason, if a shard to split or merge does not arrive within
        `timeout` seconds.
        """
        if request.WhichOneof("op") in ("split", "merge") and self._replica.is_leader:
            await self._wait_until_safe(request, timeout)
        if request.merge.right and self._machine.will_execute(request, self._replica.now_ms()):
            self._replica.check_leader()
            config = self._machine.config
            try:
                planner.check_neighbours(config, request.merge.shard, request.merge.right)
            except AdminRejection as rejected:
                reply = pb.AdminReply(num=config.num, refusal=rejected.kind, message=str(rejected))
                return bytes(reply.SerializeToString())
        self._proposals_in_flight += 1
        try:
            return await self._replica.propose(request.SerializeToString())
        finally:
            self._proposals_in_flight -= 1

    async def predict_wait(self, request: pb.AdminRequest) -> str:
        """For a dry run, say why `propose` would hold back this request now. Empty if it would not."""
        operation, config = request.WhichOneof("op"), self._machine.config
        shards = _affected_shards(config, request) if operation in ("split", "merge") else []
        reason = await self._blocking_reason(config, shards) if shards else ""
        return reason and f"the {operation} must wait, because {reason}"

    async def _wait_until_safe(self, request: pb.AdminRequest, timeout: float) -> None:
        loop = asyncio.get_running_loop()
        deadline, delay = loop.time() + timeout, BACKOFF_SECONDS[0]
        while True:
            await self._replica.read_barrier()  # This applies what a former leader has logged.
            config = self._machine.config
            num = config.num  # The configuration is changed in place, so this tells whether it has changed.
            shards = _affected_shards(config, request)
            if not shards and not request.merge.right:
                return
            reason = await self._blocking_reason(config, shards) if shards else ""
            if not reason and config.num == num and not self._proposals_in_flight:
                return
            if loop.time() + delay >= deadline:
                raise Busy.after(CHANGE_MUST_WAIT + (reason or "the map is changing"), 2 * delay)
            await asyncio.sleep(delay)
            delay = backoff.next_delay(delay, BACKOFF_SECONDS)

    async def _blocking_reason(self, config: Config, shards: list[Shard]) -> str:
        """Why the shards' group cannot split or merge them at once; empty if it can."""
        group = config.groups[shards[0].gid]
        leader = await self._leader_status(group)
        for shard in shards:
            if leader is None:
                migration = self._last_migration(shard)
                if migration is None or await self._has_left(shard, migration, config.num):
                    continue  # Its keys are unavailable without that group anyway.
                return f"group {group.gid}, which gets shard {shard.id}, does not answer: {FORCE_HINT}"
            descriptor = leader.shards.get(shard.id)
            if descriptor and descriptor.state == "RESTORING":
                continue  # Clients wait for the restore, whatever the map says.
            if not descriptor or descriptor.state != "SERVING":
                return f"shard {shard.id} is still on its way to group {group.gid}: {FORCE_HINT}"
            if descriptor.waiting or leader.config_num < config.num:
                return f"group {group.gid} has not finished an earlier change of shard {shard.id}"
        return ""

    def _last_migration(self, shard: Shard) -> Move | None:
        """The migration that brought the shard to its group. The shard may have had another id then."""
        if not shard.epoch:
            return None
        for message in self._machine.changes_since(shard.epoch - 1, limit=1):
            for encoded in message.moves:  # A join may have thousands, so only the match is decoded.
                if inside(shard.start, encoded.start, encoded.end):
                    (move,) = change_from_pb(pb.Change(moves=[encoded])).moves
                    return move if move.source is not None and move.source.gid != shard.gid else None
        return None

    async def _has_left(self, shard: Shard, move: Move, num: int) -> bool:
        """Whether the source has finished migrating the shard out."""
        assert move.source is not None
        leader = await self._leader_status(self._machine.known_groups.get(move.source.gid, move.source))
        return leader is not None and leader.config_num >= num and move.shard not in leader.shards

    async def _leader_status(self, group: Group) -> ReplicaStatus | None:
        """The status of the group's leader; None if it does not answer."""
        status = await poll_group(self._dialer, group, STATUS_TIMEOUT_SECONDS)
        return status if status and status.is_leader else None


def _affected_shards(config: Config, request: pb.AdminRequest) -> list[Shard]:
    """The shards that must have arrived at their group. Empty if the request is forced or invalid."""
    is_split = request.WhichOneof("op") == "split"
    operation = request.split if is_split else request.merge
    try:
        if is_split:
            planner.split(config, operation.shard, request.split.key, 0)
        else:
            planner.merge(config, operation.shard)
    except AdminRejection:
        return []
    shard = config.by_id[operation.shard]
    if operation.force or shard.gid not in config.groups:
        return []
    right = None if is_split else config.right_neighbour(shard)
    return [shard] if right is None else [shard, right]
