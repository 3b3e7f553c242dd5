"""A cluster of nodes at one instant, which a test arranges and then shows to the planner."""

from dataclasses import replace

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import NodeTable
from shardkv.shardctrler.shard_map import Config, Group
from shardkv_ops.planning import planner
from shardkv_ops.planning.monitor import OWN_PORT, WHOLE_GROUP, Observations
from shardkv_ops.planning.options import OPTIONS, REPLACE_AFTER_SECONDS
from shardkv_ops.planning.survey import Survey

State = pb.Assignment
DEAD, START = REPLACE_AFTER_SECONDS, OPTIONS.start_seconds
LEVEL = 5  # The feature level of every group.
FIRST_PLANNED = 1000  # The planner numbers its own replicas and groups from here.


class Scene:
    """Everything works until the test says otherwise.

    The nodes are numbered from 1, each on a host of its own. The replicas of group 2 are 21, 22 and so on.
    """

    def __init__(self, *slots, zones="", **settings):
        self.settings = pb.Settings(
            replace_after_ms=int(1000 * DEAD),
            controllers=3,
            next_gid=FIRST_PLANNED,
            next_replica=FIRST_PLANNED,
            **settings,
        )
        self.nodes, self.replicas, self.local = {}, {}, {}
        self.config, self.known_groups = Config(num=1), set()
        self.seen = Observations({}, {}, stalled=set())
        for n, count in enumerate(slots):
            self.add_node(count, zone=zones[n : n + 1])

    def add_node(self, slots=1, **fields):
        id = len(self.nodes) + 1
        defaults = {"address": f"n{id}:7400", "first_port": 7401, "last_port": 7500}
        node = self.nodes[id] = pb.Node(id=id, slots=slots, **defaults | fields)
        self.seen.heartbeats[id] = pb.Heartbeat(node=node, settings=self.settings, spare_bytes=1 << 40)
        return id

    def add_group(self, gid, *nodes, is_new=False):
        """Add a group whose first replica leads. A new group has not joined the map yet."""
        voters = [self.add_replica(gid, node, State.MEMBER) for node in nodes]
        first = voters[0]
        self.seen.reports[gid] = pb.GroupReport(
            gid=gid, replica=first.replica, incarnation=first.incarnation, leader=first.address, level=LEVEL
        )
        for replica in voters:
            self.add_member(replica.replica, is_voter=True, is_reached=True, is_caught_up=True)
        if gid and not is_new:
            self.known_groups.add(gid)
            self.config.groups[gid] = Group(gid, tuple(replica.address for replica in voters))

    def add_replica(self, gid, node, state, **fields):
        """Add an assignment whose directory exists. Its group does not list it."""
        number = 10 * gid + 1 + sum(each.gid == gid for each in self.replicas.values())
        address = f"n{node}:{7400 + number}"
        replica = self.replicas[number] = State(
            gid=gid, replica=number, node=node, address=address, state=state, incarnation=number, **fields
        )
        self.local[number] = self.seen.heartbeats[node].replicas.add(assignment=replica, bytes=1000)
        return replica

    def add_member(self, number, **fields):
        """Let the replica's group list it."""
        replica = self.replicas[number]
        return self.seen.reports[replica.gid].members.add(replica=number, address=replica.address, **fields)

    def member(self, number):
        return next((each for each in self.seen.reports[number // 10].members if each.replica == number), None)

    # ---- Faults

    def stop_replica(self, number, seconds):
        """Its group has not reached it for this long."""
        self.seen.down_seconds[number // 10, number] = seconds
        if (member := self.member(number)) is not None:
            member.is_reached = member.is_caught_up = False

    def lose_majority(self, gid, seconds):
        del self.seen.reports[gid]
        self.seen.down_seconds[gid, WHOLE_GROUP] = seconds

    def ignore_calls(self, number, seconds):
        """A new replica has not replied to the controllers for this long."""
        self.seen.unanswered_seconds[self.replicas[number].node, number] = seconds

    def close_port(self, node, seconds=START):
        """A node sends heartbeats, but has not replied to the controllers for this long."""
        self.seen.unanswered_seconds[node, OWN_PORT] = seconds

    def stop_node(self, node, seconds=OPTIONS.unreachable_seconds):
        del self.seen.heartbeats[node]
        self.seen.silent_seconds[node] = seconds

    def fill_disk(self, node):
        self.seen.heartbeats[node].spare_bytes = 0

    def decommission(self, node):
        self.nodes[node].state = pb.Node.DRAINING

    # ---- Results

    @property
    def table(self):
        return NodeTable(founding=1, settings=self.settings, nodes=self.nodes, replicas=self.replicas)

    def survey(self):
        return Survey(self.table, self.config, self.known_groups, self.seen, OPTIONS)

    def plan(self, **options):
        options = replace(OPTIONS, **options)
        return planner.plan(self.table, self.config, self.known_groups, self.seen, options=options)

    def change(self, **options):
        return self.plan(**options).change or pb.NodeChange()

    def planned(self, number):
        """The assignment of a replica after the next round."""
        return next((each for each in self.change().replicas if each.replica == number), self.replicas[number])

    def moves(self, **options):
        """For each voter that the next round begins to replace, the node of its successor."""
        begun = (each for each in self.change(**options).replicas if each.state == State.JOINING)
        return {each.replaces: each.node for each in begun}


def one_group(**settings):
    scene = Scene(1, 1, 1, 1, **settings)
    scene.add_group(1, 1, 2, 3)
    return scene
