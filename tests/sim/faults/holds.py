"""Holds: faults that keep a short-lived state open, by delaying the messages or syncs that would end it.

A prepared transaction or a frozen shard normally lasts for milliseconds, so a random fault almost never meets
it. A hold makes it last until `strikes.py` has done its work. Each hold concerns the shard of one key.
"""

from random import Random

from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.txn.participant import PREPARED, Participant
from shardkv.wire.kv import frames
from shardkv.wire.kv.transactions import PREPARES, ResolveAction, unpack_resolve
from tests.sim.environment.network import CallMessage
from tests.sim.processes import Process
from tests.sim.world import World


class Place:
    """The shard of one key, as the running replicas have it."""

    def __init__(self, world: World, key: bytes) -> None:
        self.world, self.key = world, key

    def copies(self) -> list[tuple[Process, ShardDescriptor]]:
        """The leaders that have the key or are copying it, each with its descriptor."""
        return [
            (process, descriptor)
            for process in self.world.processes.values()
            if process.gid and process.server is not None and process.raft.is_leader
            for descriptor in process.group.machine.ownership.descriptors.values()
            if descriptor.state is not State.ABSENT and descriptor.contains(self.key)
        ]

    def is_at(self, address: str, *states: State) -> bool:
        """Whether the process at this address has the shard in one of the states."""
        process = self.world.processes.get(address)
        if process is None or not process.gid or process.server is None:
            return False
        descriptors = process.group.machine.ownership.descriptors.values()
        return any(each.state in states and each.contains(self.key) for each in descriptors)

    def is_served_at(self, address: str) -> bool:
        return self.is_at(address, State.SERVING, State.LENDING)

    def prepared(self) -> list[Participant]:
        return [
            participant
            for process, descriptor in self.copies()
            for participant in process.group.machine.participants.by_shard.get(descriptor.shard, ())
            if participant.state is PREPARED
        ]


class Hold:
    """Keeps back the messages that `matches`, which a subclass defines, and releases them in steps."""

    name: str  # The state that stays open.
    begins_with: tuple[str, ...] = ()  # One of these strikes leads to that state, unless the clients do.
    opening_seconds = 0.6  # An episode waits this long for the state to open.
    gathering_seconds = 0.0  # Once the state is open, the strikes wait this long for more clients to enter it.
    step_rate = 0.5  # The probability of a step after each strike.
    loss = 0.1  # The probability that a step breaks a message's connection instead of delivering it.

    def __init__(self, place: Place, rng: Random) -> None:
        self.place, self.rng = place, rng
        self._held: list[CallMessage] = []

    def matches(self, message: CallMessage) -> bool:
        return False

    def take(self, message: CallMessage) -> bool:
        is_taken = self.matches(message)
        if is_taken:
            self._held.append(message)
        return is_taken

    def is_open(self) -> bool:
        """Whether the state exists now."""
        return bool(self._held)

    def step(self) -> None:
        """Let the protocol advance by one message: release those that wait, but not those that follow."""
        held, self._held = self._held, []
        for message in held:
            release = message.break_connection if self.rng.random() < self.loss else message.deliver
            self.place.world.network.context.copy().run(release)

    def end(self) -> None:
        self.step()


def _kinds_in(message: CallMessage) -> set[int]:
    """The kinds of operation in a clerk's write request. A proxy's check of a permission has none."""
    if message.method != "kv.write" or message.is_reply or not message.request:
        return set()
    return {kind for section in frames.unpack_sections(message.request) for kind in section.kinds}


def _is_recovery(message: CallMessage) -> bool:
    """Whether a leader queries a participant, in order to resolve a transaction without its clerk."""
    return message.method == "shard.settle" and not message.is_reply


class Decisions(Hold):
    """Transactions stay prepared. After a split, each step commits them in one more shard."""

    name = "an unresolved transaction"
    gathering_seconds, step_rate, loss = 0.3, 0.8, 0.0

    def matches(self, message: CallMessage) -> bool:
        is_decision = frames.SETTLE in _kinds_in(message) and self.place.is_served_at(message.server)
        return is_decision or _is_recovery(message)

    def is_open(self) -> bool:
        return bool(self.place.prepared())


class OwnCommit(Hold):
    """A transaction commits everywhere but in the key's shard, however that is split or moved.

    Few participants have keys that a split can divide. So this waits for the commit of one, and then moves the
    episode's place to the last key that it writes. The held commit names the left half of a split, so it can be
    released only if the place is in the right one.
    """

    name = "a partly committed transaction"
    opening_seconds, step_rate = 2.0, 1.0

    def __init__(self, place: Place, rng: Random) -> None:
        super().__init__(place, rng)
        self._is_aimed = False

    def matches(self, message: CallMessage) -> bool:
        commits = _commits_in(message)
        if not self._is_aimed and (keys := self._keys_of_divisible_participants(commits)):
            self.place.key, self._is_aimed = self.rng.choice(keys), True
        if not self._is_aimed:
            return False
        if _is_recovery(message):
            return self.place.is_served_at(message.caller)
        shards = {section.shard for section in commits}
        return any(each.shard in shards and at.address == message.server for at, each in self.place.copies())

    def _keys_of_divisible_participants(self, commits: list[frames.Section]) -> list[bytes]:
        return [
            max(participant.writes)
            for section in commits
            for participant in Place(self.place.world, section.keys[0]).prepared()
            if participant.session == section.session and participant.writes
            if min((*participant.writes, *participant.reads)) < max(participant.writes)
        ]

    def is_open(self) -> bool:
        return self._is_aimed and bool(self.place.prepared())

    def step(self) -> None:
        """Release only the messages that no longer concern the key's shard."""
        held, self._held = self._held, []
        for message in held:
            if not self.take(message):
                self.place.world.network.context.copy().run(message.deliver)

    def end(self) -> None:
        super().step()


def _commits_in(message: CallMessage) -> list[frames.Section]:
    """The sections of a clerk's request that commit a prepared participant."""
    if frames.SETTLE not in _kinds_in(message):
        return []
    return [
        section
        for section in frames.unpack_sections(message.request)
        for kind, argument in zip(section.kinds, section.values, strict=True)
        if kind == frames.SETTLE and unpack_resolve(argument)[0] == ResolveAction.COMMIT
    ]


class OtherVotes(Hold):
    """Transactions are prepared at the shard, and their prepares for other groups are late."""

    name = "a partly prepared transaction"
    gathering_seconds = 0.3
    step_rate = 0.1  # A step ends this state.

    def matches(self, message: CallMessage) -> bool:
        is_prepare = not _kinds_in(message).isdisjoint(PREPARES)
        return (is_prepare and not self.place.is_served_at(message.server)) or _is_recovery(message)

    def is_open(self) -> bool:
        return bool(self.place.prepared())


class OwnVotes(Hold):
    """The prepares for the shard are late, so other groups abort their transactions there first."""

    name = "a late prepare"
    begins_with = ("move", "split")
    step_rate = 0.2

    def matches(self, message: CallMessage) -> bool:
        return not _kinds_in(message).isdisjoint(PREPARES) and self.place.is_served_at(message.server)


class WriteReplies(Hold):
    """Writes are applied, but their replies are lost. So each step makes the clerks retry them."""

    name = "an unanswered write"
    gathering_seconds, loss = 0.3, 1.0

    def matches(self, message: CallMessage) -> bool:
        return message.method == "kv.write" and message.is_reply and self.place.is_served_at(message.server)


class Chunks(Hold):
    """Each step lets the target have one more chunk."""

    name = "a partial copy"
    begins_with = ("move",)

    def matches(self, message: CallMessage) -> bool:
        is_chunk = message.method == "shard.pull" and message.is_reply
        return is_chunk and self.place.is_at(message.server, State.LENDING, State.FROZEN)


class LastChunk(Hold):
    """The source has frozen the shard, and the target lacks the end of the journal."""

    name = "a freeze"
    begins_with = ("move",)

    def matches(self, message: CallMessage) -> bool:
        is_chunk = message.method == "shard.pull" and message.is_reply
        return is_chunk and self.place.is_at(message.server, State.FROZEN)


class Release(Hold):
    """The source does not learn that the target has taken over, or that it has given up."""

    name = "an unreleased copy"
    begins_with = ("move",)

    def matches(self, message: CallMessage) -> bool:
        is_status = message.method == "shard.serves" and message.is_reply
        return is_status and self.place.is_at(message.caller, State.FROZEN)


class MapChanges(Hold):
    """The source or the target of a migration learns the next changes of the map late, and all at once."""

    name = "an outdated map"
    begins_with = ("move",)

    def __init__(self, place: Place, rng: Random) -> None:
        super().__init__(place, rng)
        self._states = rng.choice([(State.PULLING,), (State.LENDING, State.FROZEN), (State.SERVING,)])

    def matches(self, message: CallMessage) -> bool:
        has_changes = message.method == "ctl.changes" and message.is_reply
        return has_changes and self.place.is_at(message.caller, *self._states)


class SessionCopy(Hold):
    """The copy of sessions after a split or merge takes a log entry for each page, and the disks are slow."""

    name = "a copy of sessions"
    begins_with = ("split", "merge")
    SYNC_SECONDS = (0.02, 0.04)

    def __init__(self, place: Place, rng: Random) -> None:
        super().__init__(place, rng)
        gids = {process.gid for process, _ in place.copies()}
        self._disks = [process.disk for process in place.world.processes.values() if process.gid in gids]
        for disk in self._disks:
            disk.faults.extra_sync_seconds = rng.uniform(*self.SYNC_SECONDS)

    def is_open(self) -> bool:
        return any(
            descriptor.session_source
            for process, _ in self.place.copies()
            for descriptor in process.group.machine.ownership.descriptors.values()
        )

    def end(self) -> None:
        for disk in self._disks:
            disk.faults.extra_sync_seconds = 0.0


# Each kind of hold has its usual weight. Only the soak `shared` adds `OwnCommit`.
HOLDS: dict[type[Hold], float] = {
    Decisions: 4.0,
    OtherVotes: 4.0,
    OwnVotes: 1.0,
    WriteReplies: 2.0,
    Chunks: 2.0,
    LastChunk: 1.5,
    Release: 1.0,
    MapChanges: 1.0,
    SessionCopy: 2.0,
}
