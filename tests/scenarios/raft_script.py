"""The commands of the Raft scenarios. They drive bare Raft cores, whose invariants are checked at every step.

Nothing happens by itself: messages wait until a command delivers them, and time passes only in `heartbeat` and
`wait`. Disks are instant, except after `slow_disk`. An entry is shown as index@term.
"""

from random import Random

from shardkv.raft.errors import RaftError
from shardkv.raft.protocol import elections
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    EntryKind,
    InstallSnapshot,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    SnapshotMeta,
    TimeoutNow,
)
from shardkv.raft.protocol.ready import Options
from shardkv.raft.replica import LEASE_SECONDS
from tests.sim.raft.cores import TICK, Cores, Replica


def show_members(membership):
    text = f"voters {sorted(membership.voters)}"
    text += f" joint with {sorted(membership.outgoing)}" if membership.outgoing else ""
    return text + (f" learners {sorted(membership.learners)}" if membership.learners else "")


def show_entry(entry):
    content = {EntryKind.NOOP: "no-op", EntryKind.MEMBERSHIP: "members"}.get(entry.kind) or entry.data.decode()
    return f"{entry.index}@{entry.term}:{content}"


def show_message(message):
    match message:
        case RequestVote():
            return (
                f"{'PreVote' if message.pre else 'Vote'}? last={message.last_log_index}@{message.last_log_term}"
            )
        case RequestVoteReply():
            return f"{'PreVote' if message.pre else 'Vote'} {'granted' if message.granted else 'rejected'}"
        case AppendEntries():
            previous = f"{message.prev_log_index}@{message.prev_log_term}"
            entries = " ".join(map(show_entry, message.entries))
            return f"Append previous={previous} [{entries}] commit={message.leader_commit}"
        case AppendReply(success=True):
            return f"Append stored up to {message.match_index}"
        case AppendReply():
            conflict = f"{message.conflict_index}@{message.conflict_term}"
            return f"Append rejected at {message.rejected_index}, conflict from {conflict}"
        case InstallSnapshot():
            return f"Snapshot up to {message.last_index}@{message.last_term}"
        case ReadIndex():
            return "ReadIndex?"
        case ReadIndexReply():
            return f"ReadIndex is {message.index}"
        case TimeoutNow():
            return "TimeoutNow"
    return repr(message)


class RaftScript(Cores):
    def __init__(self):
        self.output = []
        self._slow_disks = set()
        self._lease_seconds = 0.0
        self._read_count = 0
        self._is_quiet = False  # Messages are delivered without being shown.

    def use_leases(self):
        """Let leaders read under a lease, as `--read-lease` does. This must precede `start`."""
        self._lease_seconds = LEASE_SECONDS

    def start(self, voters, spares=0):
        """Start a group with the voters 1 to `voters`, and some empty replicas that are no members yet."""
        options = Options(
            heartbeat_ticks=1,
            quiescent_heartbeat_ticks=1,  # The group never becomes quiescent, which would extend its timeouts.
            max_append_bytes=1,  # Each Append has at most one command.
            lease_seconds=self._lease_seconds,
        )
        super().__init__(Random(0), Membership(frozenset(range(1, voters + 1))), options)
        for node in range(1, voters + spares + 1):
            self._boot(node, Replica(None, 1.0))
            self._work(node)
        self.heal()

    def _work(self, node):
        replica = self.replicas[node]
        self._process_ready(replica)
        while replica.writes and node not in self._slow_disks:
            self._finish_write(replica)
            self._process_ready(replica)

    def _show(self, envelope):
        message = envelope.message
        line = f"{envelope.sender} → {envelope.to}  term {envelope.term}  {show_message(message)}"
        # Read rounds would only distract from a script that does not read.
        if self._read_count and isinstance(message, AppendEntries | AppendReply):
            line += f" round={message.read_seq}"
        self.output.append(line)

    # ---- The network

    def connect(self, *nodes):
        """From now on, messages are lost unless they are between these replicas."""
        self.connected = set(nodes)

    def heal(self):
        self.connect(*self.replicas)

    def step(self, rounds=1):
        """Deliver the messages that are waiting, but not yet the replies to them."""
        for _ in range(rounds):
            waiting, self.bag = self.bag, []
            for envelope in waiting:
                if {envelope.sender, envelope.to} <= self.connected:
                    if not self._is_quiet:
                        self._show(envelope)
                    self._receive(envelope)
                    self._work(envelope.to)
                else:
                    self._lose(envelope)

    def deliver(self):
        """Deliver messages until there are none."""
        while self.bag:
            self.step()

    def settle(self):
        """Do the same as `deliver`, without showing the messages."""
        self._is_quiet = True
        self.deliver()
        self._is_quiet = False

    # ---- Disks and clocks

    def slow_disk(self, node):
        """The writes of this replica wait until `sync`. A `restart` loses them."""
        self._slow_disks.add(node)

    def sync(self, node):
        """Complete the waiting writes of a slow disk, which is instant again afterwards."""
        self._slow_disks.discard(node)
        self._work(node)

    def wait(self, milliseconds):
        """Advance the clocks that measure leases. No timer fires."""
        for node, replica in self.replicas.items():
            replica.clock += milliseconds / 1000
            self._work(node)

    # ---- Replicas

    def timeout(self, node):
        """All followers have lost contact with the leader, and this one's timer is the first to expire."""
        for replica in self.replicas.values():
            replica.core.timer.on_leader_lost()
        core = self.replicas[node].core
        if core.lease_promise.holds:  # `Raft.tick` has the same condition.
            self.output.append(f"{node} does not campaign, because of its lease promise")
            return
        elections.campaign(core, pre=True)
        self._work(node)

    def heartbeat(self, node):
        replica = self.replicas[node]
        replica.clock += TICK
        replica.core.tick(replica.clock)
        self._work(node)

    def propose(self, node, *commands):
        for command in commands:
            try:
                self.replicas[node].core.propose(command.encode())
            except RaftError as error:
                self.output.append(f"{node} rejects {command}: {type(error).__name__}")
            self._work(node)

    def transfer(self, node, to):
        self.replicas[node].core.transfer_leadership(to)
        self._work(node)

    def check_quorum(self, node):
        """Tick a leader for one election timeout, in which it looks once at who has replied."""
        for _ in range(self.options.election_ticks):
            self.heartbeat(node)

    def restart(self, node):
        """Crash a replica, and start it again from its disk."""
        self.bag = [envelope for envelope in self.bag if envelope.sender != node]
        self._slow_disks.discard(node)
        self._boot(node, self.replicas[node])

    def compact(self, node):
        """Replace the applied entries by a snapshot of the state machine."""
        replica = self.replicas[node]
        term = replica.core.log.term_at(replica.applied)
        replica.state, replica.state_membership = (
            SnapshotMeta(replica.applied, term),
            replica.machine_membership,
        )
        del replica.entries[: replica.applied - replica.base[0]]
        replica.base = replica.applied, term
        replica.core.compact(replica.applied)

    def add_learner(self, node, learner):
        core = self.replicas[node].core
        core.change_membership(Membership(core.membership.voters, learners=frozenset([learner])))
        self._work(node)

    def set_voters(self, node, *voters):
        self.replicas[node].core.change_membership(Membership(frozenset(voters)))
        self._work(node)

    # ---- Reads

    def read(self, node):
        """Begin a linearizable read. Reads are numbered from 1, and their outcomes are shown when they come."""
        replica = self.replicas[node]
        self._read_count += 1
        self.reads[node, self._read_count] = self.max_commit_index
        try:
            replica.core.read(self._read_count, replica.clock)
        except RaftError:
            self._on_read_failed(node, self._read_count)
        self._work(node)

    def _on_read_released(self, node, number, index):
        super()._on_read_released(node, number, index)
        applied = self.replicas[node].applied
        self.output.append(f"read {number} gets the read index {index}, and {node} has applied up to {applied}")

    def _on_read_failed(self, node, number):
        super()._on_read_failed(node, number)
        self.output.append(f"read {number} fails")

    # ---- Inspection

    def disk(self, node):
        """Show what would survive a crash."""
        replica = self.replicas[node]
        vote = replica.saved.voted_for or "nobody"
        log = " ".join(map(show_entry, replica.entries))
        self.output.append(f"disk of {node}: term {replica.saved.term}  voted for {vote}  [{log}]")

    def status(self):
        """Show each replica's role, term and commit index, and the log on its disk."""
        for node, replica in self.replicas.items():
            core, role = replica.core, type(replica.core.role).__name__.lower()
            log = ["{}@{}:snapshot".format(*replica.base)] * bool(replica.base[0])
            log += map(show_entry, replica.entries)
            self.output.append(
                f"{node}: {role:9} term {core.term}  commit {core.commit_index}  [{' '.join(log)}]"
            )

    def members(self, node):
        self.output.append(show_members(self.replicas[node].core.membership))
