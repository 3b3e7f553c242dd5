"""The eight safety rules of a cluster of nodes, checked against the simulator's own knowledge.

The checks run on every committed step of the planner, on every committed membership, on every action of a
node, and four times a second. They share no logic with the planner.
"""

from collections import Counter, defaultdict
from copy import copy
from math import inf

from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import EntryKind
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import NodeTable
from shardkv.wire.calls import Code
from shardkv.wire.rpc.relayed_calls import FORWARD, RelayedCall
from tests.sim.loop import world_time
from tests.sim.nodes.machine import host_of
from tests.sim.processes import CONTROLLER

State = pb.Assignment
RUNS = (State.MEMBER, State.JOINING, State.UNDECIDED)
# A report may be this old when its step is committed, because of timeouts, elections and lost messages.
SLACK_SECONDS = 8.0
STALE_SECONDS = 2.5  # A leader may count a follower as working for this long after it has failed.
SHORT_PAUSE_SECONDS = 0.5  # A slow replica works between shorter pauses, although no sample may see that.


def check(rule, condition, text):
    assert condition, f"rule {rule}: {text}"


class NodeRules:
    def __init__(self, world, options, replace_after):
        self._world, self._options, self._replace_after = world, options, replace_after
        self.table = NodeTable()
        self._table_term = 0  # The term of the entry after which `table` was copied.
        self.may_plan = True  # It is False from the loss of the controllers until an operator resumes.
        self.gids = {}  # The group of every replica number that was ever assigned.
        self.moves = []  # The time, group, source and target of each planned move.
        self.levels = Counter()  # The feature level of each group.
        self.joined = set()  # The groups in the newest map.
        self.ordered_at = defaultdict(float)  # When each node last got orders from its own controllers.
        self.added_by_hand = set()  # An operator may add these learners before their versions are known.
        self.abandoned = set()  # A recovery has given up these replicas, and none has chosen them since.
        self.foreign_orders = self.deletions = 0
        self._founding, self._generation = 0, 0
        self._created = {}  # The directory of every replica that has ever run.
        self._ordered = set()  # The deletions that the controllers have committed.
        self._memberships = {}  # The index and the content of each group's newest committed membership.
        self._changed_at = defaultdict(float)  # When that membership was committed.
        self._config_num = 0
        self.have_joined = set()
        self._have_voted = set()
        self._assigned_at = {}
        self._abandoned_at = defaultdict(list)  # When new replicas were given up, by their node and purpose.
        self._working_at = defaultdict(lambda: -inf)  # When each replica could last follow its leader.
        self._down_seconds = Counter()  # For how long each replica was cut off from its leader, in total.
        self._down_at = {}  # When that was last so.
        self._majority_at = defaultdict(float)  # When each group last had a leader.
        self._controller_outage = -inf, -inf  # The last long period in which the controllers had no leader.
        self._up_at = defaultdict(float)  # When each machine was last running.
        self._mounted_at = defaultdict(float)  # When each node's path last led to the disk that it has locked.
        self._had_space_at = defaultdict(lambda: -inf)  # When each node last sent a heartbeat and had space.
        self._were_callable = set()  # These nodes have had their own port open.
        self._sampled_at = world_time()

    def on_controllers_lost(self):
        self.table, self.may_plan = NodeTable(), False
        self._generation += 1
        self._config_num = self._table_term = 0
        self._memberships.pop(0, None)

    def on_recovery(self, survivor, lost):
        self.abandoned = (self.abandoned | set(lost)) - {survivor}

    # ---- Committed entries

    def watch(self, gid, machine):
        apply, generation = machine.apply, self._generation

        def watched(entries):
            if gid:
                replies = apply(entries)
                self.levels[gid] = max(self.levels[gid], machine.level)
            elif generation != self._generation:
                return apply(entries)  # The process is dead, and only shutting down.
            else:
                replies = []
                for entry in entries:
                    replies += apply([entry])
                    if machine.nodes.version > self.table.version:
                        self._on_state(machine.nodes, entry.term)
                    elif machine.nodes.is_recovering and entry.term > self._table_term:
                        # A recovery loses the versions that its survivor lacks. Its term is higher than theirs,
                        # which distinguishes it from the replay of an earlier recovery.
                        self._adopt(machine.nodes, entry.term)
                    if machine.config.num > self._config_num:
                        self._on_map(machine.config)
            for entry in entries:
                if entry.kind is EntryKind.MEMBERSHIP and entry.index > self._memberships.get(gid, (0,))[0]:
                    self._on_membership(gid, entry.index, Membership.decode(entry.data))
            return replies

        machine.apply = watched

    def _on_membership(self, gid, index, new):
        _, old = self._memberships.get(gid, (0, new))
        self._memberships[gid] = index, new
        self._changed_at[gid] = world_time()
        self._have_voted |= new.voters
        for number in sorted((new.voters - old.voters) | (new.learners - old.learners - self.added_by_hand)):
            level, role = (
                self._world.node_at(new.addresses[number]).level,
                "voter" if number in new.voters else "learner",
            )
            check(2, level >= self.levels[gid], f"{role} {number} is too old for the level of group {gid}")
        if new.abandoned == old.abandoned:
            check(1, len(new.voters) >= len(old.voters), f"group {gid} lost a voter before it got one")
            check(
                1, len(new.learners) <= 1 and len(new.voters - old.voters) <= 1, f"group {gid} has two changes"
            )
        nodes = [self._world.node_at(new.addresses[number]) for number in new.voters]
        check(2, len(set(nodes)) == len(nodes), f"two voters of group {gid} share a node")

    def _on_map(self, config):
        added, self.joined, self._config_num = (
            config.groups.keys() - self.joined,
            set(config.groups),
            config.num,
        )
        self.observe_all()
        for each in self.table.replicas.values():
            # A rebuilt map and an operator's `join` add groups that have been in a map before.
            if each.gid in added - self.have_joined and each.state in RUNS:
                is_working = world_time() - self._working_at[each.replica] < SLACK_SECONDS
                check(
                    1, is_working, f"group {each.gid} joins although its voter at {each.address} does not work"
                )
        self.have_joined |= added

    def _adopt(self, state, term):
        self.table, self._table_term = copy(state), term
        self.table.nodes, self.table.replicas = dict(state.nodes), dict(state.replicas)

    def _on_state(self, state, term):
        old = self.table
        self._adopt(state, term)
        new = self.table
        is_adoption = old.is_recovering or not old.founding
        for number, replica in new.replicas.items():
            if replica.state == State.DELETING:
                self._ordered.add((replica.gid, number, replica.incarnation))
            if replica.state == State.KEPT and number in old.replicas and old.replicas[number].state in RUNS:
                self._check_backoff(replica)
            if number in old.replicas or replica.incarnation:
                continue
            self._assigned_at[number] = world_time()
            if not old.is_recovering:
                self._check_hosts(replica)
            if not is_adoption:
                check(4, self.may_plan, f"replica {number} was planned before an operator resumed")
                check(3, number not in self.gids, f"number {number} is used again")
                is_new_group = all(each.gid != replica.gid for each in old.replicas.values())
                check(
                    3, not is_new_group or replica.gid not in self.gids.values(), "a group's number is reused"
                )
                self._check_target(replica)
        self.gids |= {number: replica.gid for number, replica in new.replicas.items()}
        joining = [each for each in new.replicas.values() if each.state == State.JOINING]
        check(1, max(Counter(each.gid for each in joining).values(), default=0) <= 1, "a group has two changes")
        for node, copies in Counter(each.node for each in joining).items():
            limit = max(self._options.max_copies, new.nodes[node].slots // self._options.slots_per_copy)
            check(1, copies <= limit, "a node receives too many copies")

    def _check_backoff(self, replica):
        """A replica that had its full time to start is given up. Such attempts must become rarer."""
        now, is_member = world_time(), replica.replica in self._have_voted and replica.gid in self.have_joined
        if is_member or now - self._assigned_at.get(replica.replica, now) < self._replace_after:
            return
        times = self._abandoned_at[replica.node, None if replica.first_members else replica.gid]
        if not times or now - times[-1] >= self._replace_after:  # Other attempts have run side by side.
            times.append(now)
        is_rare = len(times) < 3 or times[-1] - times[-3] >= 3 * self._replace_after
        check(5, is_rare, f"replicas at {host_of(replica.address)} are recreated without backoff")

    def _check_hosts(self, replica):
        table, host = self.table, host_of(replica.address)
        active = [each for each in table.nodes.values() if each.state == pb.Node.ACTIVE]
        hosts = {host_of(each.address) for each in active if self._world.node_of(each).is_usable}
        on_host = sum(
            each.gid == replica.gid
            and each.state in RUNS
            and each.replica != replica.replaces
            and host_of(each.address) == host
            for each in table.replicas.values()
        )
        limit = 1 if replica.gid else table.settings.controllers // 2
        check(2, len(hosts) < 3 or on_host <= limit, f"host {host} gets a majority of group {replica.gid}")

    def _check_target(self, replica):
        table, now = self.table, world_time()
        node = table.nodes[replica.node]
        voters = [
            table.nodes[each.node]
            for each in table.replicas.values()
            if each.gid == replica.gid and each.state in RUNS and each.replica != replica.replaces
        ]
        check(
            2, [each.address for each in voters].count(node.address) == 1, f"{node.address} gets a second voter"
        )
        zones = {each.zone for each in table.nodes.values() if each.zone and each.state != pb.Node.REMOVED}
        in_zone = sum(each.zone == node.zone for each in voters)
        limit = 1 if replica.gid else table.settings.controllers // 2
        check(2, len(zones) < 3 or not node.zone or in_zone <= limit, f"zone {node.zone} gets a majority")
        check(2, now - self._had_space_at[node.address] < SLACK_SECONDS, f"{node.address} has no disk space")
        machine = self._world.node_by_address.get(node.address)
        if machine is not None and machine.ports[0] not in machine.closed_ports:
            self._were_callable.add(node.address)  # Its port may have opened since its last heartbeat.
        check(2, node.address in self._were_callable, f"{node.address} is used, but nobody could ever call it")
        check(2, node.state == pb.Node.ACTIVE, f"{node.address} is not active")
        for other in table.nodes.values():
            is_older = other.address == node.address and other.since < node.since
            check(
                6, not is_older or other.state != pb.Node.ACTIVE, f"the old disk of {node.address} may return"
            )
        if replica.state != State.JOINING:
            return
        source = table.replicas.get(replica.replaces)
        self.moves.append((now, replica.gid, source.node if source else 0, replica.node, replica.reason))
        has_majority = self._earliest_proposal(now) - self._majority_at[replica.gid] < SLACK_SECONDS
        check(5, has_majority, f"group {replica.gid} has no majority")
        if "unreachable" in replica.reason:
            down = self._down_seconds[replica.replaces]
            check(
                5, down >= self._replace_after / 2, f"replica {replica.replaces} was down for only {down:.1f} s"
            )
            check(5, now - self._down_at[replica.replaces] < SLACK_SECONDS, "its group reaches the replica")
            holders = {each.node for each in table.replicas.values() if each.state in RUNS}
            silent = 1.0 + self._options.unreachable_seconds
            gone = sum(now - self._up_at[table.nodes[id].address] > silent for id in holders)
            check(5, 2 * gone < len(holders), "half of the nodes are unreachable")

    # ---- Actions of nodes

    def on_arrival(self, what, source, target, payload):
        if what == FORWARD:
            what = RelayedCall.unpack(payload).method
        elif what == f"answer to {FORWARD}" and payload[0] == Code.OK and len(payload) > 2:
            # A node forwards only heartbeats and probes, and a successful reply to a probe has no body.
            what, payload = "answer to ctl.heartbeat", payload[1:]
        if what == "ctl.heartbeat" and (node := self._world.node_by_address.get(source)):
            if node.spare_bytes:
                self._had_space_at[source] = world_time()
            if node.ports[0] not in node.closed_ports:
                self._were_callable.add(source)
        elif what == "answer to ctl.heartbeat" and payload[0] == Code.OK and source in self._world.processes:
            self.ordered_at[target] = world_time()

    def on_write(self, node, name):
        what = "overwrites" if name in node.disk.names else "creates"
        check(6, node.volume is node.locked, f"{node.address} {what} {name!r} on a disk that it has not locked")

    def on_create(self, node, replica):
        number, founding = replica.replica, node.agent._stored.founding
        is_founder = any(each.replica == number for each in founding.controllers)
        check(
            7, number in self.gids or is_founder, f"the cluster's controllers did not assign replica {number}"
        )
        check(
            6, node.volume is node.locked, f"replica {number} is created on a disk that its node has not locked"
        )
        check(6, number not in self._created, f"replica {number} is created again")
        check(4, not is_founder or self.gids.get(number, 0) == 0, f"number {number} is used again")
        self.gids[number] = replica.gid

    def on_run(self, node, replica):
        check(6, node.incarnation(replica.replica), f"replica {replica.replica} starts without its directory")
        check(6, node.volume is node.locked, f"replica {replica.replica} starts on a disk that is not locked")
        self._created[replica.replica] = True
        founding = node.agent._stored.founding.id
        self._founding = self._founding or founding
        check(7, founding == self._founding, "the cluster was founded twice")

    def on_notice(self, replica):
        check(
            8, replica.replica in self.abandoned, f"a notice stops replica {replica.replica}, which is in use"
        )

    def on_delete(self, node, replica):
        gid, number = replica.gid, replica.replica
        self.deletions += 1
        check(6, node.volume is node.locked, f"replica {number} is deleted from a disk that is not locked")
        check(
            3, (gid, number, replica.incarnation) in self._ordered, f"nobody ordered to delete replica {number}"
        )
        check(3, node.incarnation(number) in (0, replica.incarnation), "the directory is another incarnation")
        check(3, number in self._have_voted, f"replica {number} has never been a member")
        membership = self._memberships[gid][1]
        check(3, number not in membership.abandoned, f"replica {number} was given up by `recover`")
        if membership.is_member(number):
            invariants = self._world.invariants
            is_empty = gid and not invariants._served.get(gid)
            leaders = [each.group for each in self._world.processes.values() if each.gid and each.server]
            rows = [
                row
                for each in leaders
                if each.replica.is_leader
                for row in each.machine.ownership.descriptors.values()
            ]
            is_source = any(row.peer and row.peer.gid == gid and row.state.name == "PULLING" for row in rows)
            check(3, is_empty and not is_source, f"group {gid} still needs replica {number}")

    # ---- Answers to operators

    def on_can_stop(self, nodes, asked_at):
        """Without these nodes, each of their groups must have had a working majority during the call."""
        self.observe_all()
        for gid, (_, membership) in self._memberships.items():
            if (gid and gid not in self.joined) or self._changed_at[gid] > asked_at:
                continue
            left = [
                each
                for each in membership.voters
                if self._world.node_at(membership.addresses[each]) not in nodes
            ]
            working = sum(self._working_at[each] > asked_at - STALE_SECONDS for each in left)
            # The node's voter may be lost already, with its disk.
            is_affected = any(self.is_working(each) for each in membership.voters.difference(left))
            is_safe = not is_affected or 2 * working > len(membership.voters)
            assert is_safe, f"can-stop allows to stop {nodes[0].address}, which group {gid} needs"

    # ---- Periodic checks

    def _earliest_proposal(self, now):
        """When a step that is committed now may have been proposed. It may have waited through an outage."""
        began_at, ended_at = self._controller_outage
        return began_at if now - ended_at < SLACK_SECONDS else min(now, self._majority_at[CONTROLLER])

    def is_working(self, number):
        return world_time() - self._working_at[number] < 0.5

    def observe(self, process):
        """Record whether a replica could follow its leader now."""
        if process.server is None or process.host.is_paused_for(SHORT_PAUSE_SECONDS):
            return
        if process.space is Space.FULL:
            return
        world, node = self._world, self._world.node_of(process)
        leaders = [each.address for each in world.of(process.gid) if each.server and each.raft.is_leader]
        is_connected = not leaders or any(self._are_connected(each, process.address) for each in leaders)
        if is_connected and not node.closed_ports and node.level >= self.levels[process.gid]:
            self._working_at[process.replica] = world_time()

    def observe_all(self):
        for process in self._world.processes.values():
            self.observe(process)

    def _are_connected(self, first, second):
        network, links = self._world.network, ((first, second), (second, first))
        return all(link not in network.blocked_links and network.may_connect(*link) for link in links)

    def sample(self):
        world, now = self._world, world_time()
        elapsed, self._sampled_at = now - self._sampled_at, now
        self.observe_all()
        running = {each.replica: each for each in world.processes.values() if each.server is not None}
        leaders = {each.gid: each for each in running.values() if each.raft.is_leader}
        if CONTROLLER in leaders and now - self._majority_at[CONTROLLER] > SLACK_SECONDS:
            self._controller_outage = self._majority_at[CONTROLLER], now
        self._majority_at.update(dict.fromkeys(leaders, now))
        for number, gid in self.gids.items():
            process, leader = running.get(number), leaders.get(gid)
            if not process or not leader or self._working_at[number] < now:
                self._down_seconds[number] += elapsed if leader else 0.0
                self._down_at[number] = now
        for node in world.nodes:
            if node.agent is None:
                continue
            self._up_at[node.address] = now
            if node.host.paused and node.spare_bytes:  # Its heartbeats from before the pause are still true.
                self._had_space_at[node.address] = now
            if node.volume is node.locked:
                self._mounted_at[node.address] = now
            is_recent = now - max(node.started_at, self._mounted_at[node.address]) < SLACK_SECONDS
            check(6, is_recent, f"{node.address} keeps running although its path leads to another disk")
            if self._options.call_seconds + 1.0 < now - node.started_at < self._options.call_seconds + 1.5:
                for each in node.agent.replicas:
                    has_run = each.replica in self._created and node.incarnation(each.replica)
                    is_due = has_run and each.state in RUNS and each.replica not in self.abandoned
                    check(
                        4,
                        not is_due or each.replica in node.launched,
                        f"{node.address} has not started its replicas",
                    )
