"""Measures one round of the nodes' planner in a large cluster: `python -m bench.node_planner`.

`Model` is a cluster without processes, whose nodes and groups carry out each plan before the next round.
"""

import time
from collections.abc import Sequence
from statistics import median

from bench.command import Command
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, changed
from shardkv.shardctrler.shard_map import Config, Group
from shardkv_ops.planning import planner
from shardkv_ops.planning.monitor import Observations
from shardkv_ops.planning.options import REPLACE_AFTER_SECONDS

NODES, SLOTS, REPEATS = 200, 15, 7


class Model:
    """The controllers run on the first three nodes."""

    def __init__(self, slots: Sequence[int], zones: Sequence[str] = ()) -> None:
        self.table, self.config = NodeTable(), Config()
        self.nodes: dict[int, pb.Node] = {}
        self.down: dict[int, float] = {}  # How long each unreachable node has been so.
        self.spare_bytes: dict[int, int] = {}
        self.members: dict[int, dict[int, bool]] = {}  # For each group, whether each member is a voter.
        self.leaders: dict[int, int] = {}
        self.preferred: dict[int, int] = {}
        self.slow: set[int] = set()  # The replicas of these nodes are much slower than their leaders.
        for n, count in enumerate(slots):
            self.add_node(count, zones[n] if zones else "")
        settings = pb.Settings(
            replace_after_ms=int(1000 * REPLACE_AFTER_SECONDS), controllers=3, next_replica=4
        )
        founding = pb.Founding(id=1, nodes=self.nodes.values(), settings=settings)
        for n in (1, 2, 3):
            founding.controllers.add(replica=n, node=n, address=f"n{n}:7401", first_members={1: ""})
        self.table.found(founding, 0)

    def add_node(self, slots: int, zone: str = "", host: str = "") -> int:
        """Add a node, on a host of its own unless one is given."""
        id = len(self.nodes) + 1
        address, port = (f"{host}:{8000 + 200 * id}", 8000 + 200 * id) if host else (f"n{id}:7400", 7400)
        self.nodes[id] = pb.Node(
            id=id, address=address, zone=zone, slots=slots, first_port=port + 1, last_port=port + 100
        )
        return id

    def decommission(self, node: int) -> None:
        self.table.apply(pb.NodeChange(nodes=[changed(self.table.nodes[node], state=pb.Node.DRAINING)]), 0)

    def observe(self) -> Observations:
        table = self.table
        heartbeats = {
            id: pb.Heartbeat(node=node, settings=table.settings, spare_bytes=self.spare_bytes.get(id, 1 << 40))
            for id, node in self.nodes.items()
            if id not in self.down
        }
        for number, replica in table.replicas.items():
            if replica.first_members and replica.gid not in self.config.groups and not replica.incarnation:
                self.members.setdefault(replica.gid, {})[number] = True
            if replica.node in heartbeats and replica.state != pb.Assignment.DELETING:
                heartbeats[replica.node].replicas.add(
                    assignment=changed(replica, incarnation=number), bytes=1 << 30
                )
        reports, down = {}, {}
        for gid, members in self.members.items():
            up = [number for number in members if table.replicas[number].node not in self.down]
            voters = [number for number in up if members[number]]
            if 2 * len(voters) <= sum(members.values()):
                continue
            leader = self.leaders[gid] = self.leaders[gid] if self.leaders.get(gid) in voters else voters[0]
            reports[gid] = pb.GroupReport(gid=gid, replica=leader, preferred_leader=self.preferred.get(gid, 0))
            for number, is_voter in members.items():
                replica, is_up = table.replicas[number], number in up
                reports[gid].members.add(
                    replica=number,
                    address=replica.address,
                    is_voter=is_voter,
                    is_reached=is_up,
                    is_caught_up=is_up,
                    is_slow=replica.node in self.slow,
                )
        for number, replica in table.replicas.items():
            if replica.node in self.down and replica.state in RUNNING:
                down[replica.gid, number] = self.down[replica.node]
        return Observations(heartbeats, reports, self.down, down)

    def plan(self, seen: Observations) -> planner.Plan:
        return planner.plan(self.table, self.config, self.config.groups, seen)

    def step(self) -> planner.Plan:
        plan = self.plan(self.observe())
        if plan.change is not None:
            self.config.groups |= {gid: self.table.as_group(gid) for gid in plan.change.joins}
            self.table.apply(plan.change, 0)
        for request in plan.requests:
            gid = request.report.gid
            if isinstance(request, planner.Transfer):
                self.leaders[gid] = request.to
                continue
            self.members[gid] = dict.fromkeys(request.voters, True) | dict.fromkeys(request.learners, False)
            if gid in self.config.groups:
                self.config.groups[gid] = Group(gid, tuple(request.voters.values()))
        return plan

    def settle(self, max_rounds: int = 1000) -> planner.Plan:
        """Plan until nothing changes. Returns the last plan."""
        for _ in range(max_rounds):
            if (plan := self.step()).change is None and not plan.requests:
                return plan
        raise AssertionError(f"the planner does not settle: {plan}")


def measure(model: Model, name: str) -> None:
    seen, times = model.observe(), []
    for _ in range(REPEATS):
        began = time.process_time()
        plan = model.plan(seen)
        times.append(time.process_time() - began)
    steps = len(plan.change.events) if plan.change else 0
    print(f"{name:<28} {len(model.config.groups):>5} groups {steps:>4} steps {1000 * median(times):6.1f} ms")


def main() -> None:
    Command(__doc__).parse()
    model = Model([SLOTS] * NODES, ["abcd"[n % 4] for n in range(NODES)])
    model.step()
    measure(model, "founding")
    model.settle()
    measure(model, "idle")
    model.down = {7: REPLACE_AFTER_SECONDS}
    measure(model, "a dead node")
    model.down = dict.fromkeys(range(4, NODES + 1, 4), REPLACE_AFTER_SECONDS)
    measure(model, "a dead zone")
    model.down = {}
    model.add_node(SLOTS, "a")
    model.step()
    measure(model, "a new node")
    model.decommission(9)
    measure(model, "a decommission")


if __name__ == "__main__":
    main()
