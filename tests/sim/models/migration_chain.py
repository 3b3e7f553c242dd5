"""A model of one shard migrating along a chain of groups, with only shard descriptors: no network, log or time.

Any reply that a group ever gave may be acted on at any later time. The map moves the shard onward before it has
arrived, and back. Groups leave and rejoin, and the shard's owner in the map splits and merges it. Every step
checks that at most one group serves the shard, that it serves the newest version, and that some group has all
of it.
"""

from collections import Counter
from collections.abc import Callable
from random import Random

from shardkv.shardctrler.shard_map import Change, Group, Merge, Move, Split
from shardkv.state.ownership import Ownership, ShardDescriptor, State

SHARD = 1
FULL = (State.SERVING, State.LENDING, State.FROZEN)


class Chain:
    """`count` groups, each with its descriptors of one shard."""

    def __init__(self, rng: Random, count: int) -> None:
        self.rng = rng
        # These reflect the current shard map.
        self.named = {gid: Group(gid, (f"g{gid}:1",), 1) for gid in range(1, count + 1)}
        self.holder = 1
        self.config = [Change(1, moves=(Move(SHARD, b"", b"", None, self.named[1]),))]
        self.groups = {gid: Ownership(gid, joins=(1, 1)) for gid in self.named}
        self.answers: list[Callable[[], object]] = []
        self.newest = 0  # Each write creates a new version of the shard.
        self.versions = dict.fromkeys(self.named, 0)
        self.counts: Counter[str] = Counter()
        self.learn(self.groups[1])

    # ---- The shard map

    def move(self) -> None:
        """Move the shard to another group, which may have left and joined again since it had the shard."""
        target = self.rng.choice([gid for gid in self.named if gid != self.holder])
        joined: tuple[Group, ...] = ()
        if self.rng.random() < 0.3:
            self.config.append(Change(len(self.config) + 1, left=(target,)))
            joined = (Group(target, self.named[target].addresses, len(self.config) + 1),)
        source = self.named[self.holder]
        self.named |= {group.gid: group for group in joined}
        move = Move(SHARD, b"", b"", source, self.named[target])
        self.config.append(Change(len(self.config) + 1, joined=joined, moves=(move,)))
        self.holder = target

    def split_or_merge(self) -> None:
        num = len(self.config) + 1
        self.config.append(Change(num, split=Split(SHARD, b"m", 2 * num, self.holder)))
        self.config.append(Change(num + 1, merge=Merge(SHARD, 2 * num, self.holder)))

    def learn(self, mine: Ownership) -> None:
        if mine.config_num < len(self.config):
            change = self.config[mine.config_num]
            if not mine.may_learn(change):
                mine.record_registration(change.num)
            mine.learn(change)

    # ---- Requests between groups, as in `server/migration/tasks.py`

    def possible_proposals(self, mine: Ownership, descriptor: ShardDescriptor) -> list[Callable[[], object]]:
        """Return the proposals that the leader of `mine` could make for this descriptor, given the others'
        current replies.
        """
        epoch, attempt = descriptor.epoch, descriptor.attempt
        if descriptor.state is State.PULLING and descriptor.is_returning:
            return [self._counted("given up", lambda: mine.give_up(SHARD, epoch))]
        if descriptor.state is State.LENDING and descriptor.is_returning:
            return [self._counted("kept", lambda: mine.take_back(SHARD, epoch, False))]
        if descriptor.peer is None or descriptor.state not in (State.PULLING, State.FROZEN):
            return []
        peer = self.groups[descriptor.peer.gid]
        if not peer.is_us(descriptor.peer.gid, descriptor.peer.joined):
            return []  # The peer has not yet learned that it is that group.
        if descriptor.state is State.PULLING:
            return self._pull(mine, descriptor, peer)
        if peer.serves_epoch(SHARD, epoch):
            return [self._counted("released", lambda: mine.release(SHARD, epoch))]
        if peer.has_given_up(SHARD, epoch) and descriptor.is_returning:
            return [self._counted("taken back", lambda: mine.take_back(SHARD, epoch, True))]
        later = peer.attempt_at(SHARD, epoch)
        return [self._counted("thawed", lambda: mine.thaw(SHARD, epoch, later))] if later > attempt else []

    def _pull(
        self, mine: Ownership, descriptor: ShardDescriptor, source: Ownership
    ) -> list[Callable[[], object]]:
        epoch, attempt, there = descriptor.epoch, descriptor.attempt, source.descriptors.get(SHARD)
        if source.has_ended(SHARD, epoch):
            if descriptor.is_passing_through:
                return [self._counted("ended", lambda: mine.give_up(SHARD, epoch, is_ended=True))]
        elif there is not None and there.epoch == epoch and attempt >= there.attempt:
            if there.state is State.LENDING:
                return [self._counted("closed", lambda: source.freeze(SHARD, epoch, attempt))]
            if there.state is State.FROZEN and attempt == there.attempt:
                version = self.versions[source.gid]
                return [lambda: self._install(mine, epoch, attempt, version)]
        return []

    def _install(self, mine: Ownership, epoch: int, attempt: int, version: int) -> None:
        """Install the last chunk under the same conditions as `ShardMachine._install_chunk`."""
        descriptor = mine.descriptors[SHARD]
        if (descriptor.state, descriptor.epoch, descriptor.attempt) == (State.PULLING, epoch, attempt):
            self.versions[mine.gid] = version
            mine.finish_install(SHARD, epoch)
            self.counts["installed"] += 1

    def _counted(self, name: str, act: Callable[[], object]) -> Callable[[], object]:
        def acted() -> None:
            self.counts[name] += bool(act())

        return acted

    # ---- The random walk

    def step(self) -> None:
        rng = self.rng
        mine = self.groups[rng.choice(list(self.groups))]
        descriptor = mine.descriptors.get(SHARD)
        inheriting = [each.shard for each in mine.descriptors.values() if each.session_source]
        match rng.choice(["map", "learn", "learn", "old answer", "task", "task", "task", "write", "abandon"]):
            case "map" if len(self.config) < 14:
                self.split_or_merge() if rng.random() < 0.2 else self.move()
            case "learn":
                self.learn(mine)
            case "old answer" if self.answers:
                rng.choice(self.answers)()
            case "write" if descriptor is not None and descriptor.serves:
                self.newest += 1
                self.versions[mine.gid] = self.newest
            case "abandon" if (
                descriptor is not None and descriptor.state is State.PULLING and rng.random() < 0.3
            ):
                mine.abandon(SHARD, descriptor.epoch, descriptor.attempt)
            case _ if inheriting:
                mine.finish_session_copy(inheriting[0])
            case _ if descriptor is not None:
                for act in self.possible_proposals(mine, descriptor):
                    self.answers.append(act)
                    if rng.random() < 0.7:
                        act()
        self.check()

    def finish(self) -> None:
        """Let all groups learn the whole map and run their migration tasks, until nothing is left to do."""
        for _ in range(100):
            for mine in self.groups.values():
                self.learn(mine)
                for each in list(mine.descriptors.values()):
                    if each.session_source:
                        mine.finish_session_copy(each.shard)
                if SHARD in mine.descriptors:
                    for act in self.possible_proposals(mine, mine.descriptors[SHARD]):
                        act()
                self.check()
        for gid, group in self.groups.items():
            descriptor = group.descriptors.get(SHARD)
            state = descriptor.state if descriptor is not None else State.ABSENT
            wanted = State.SERVING if gid == self.holder else State.ABSENT
            assert state is wanted, f"group {gid} waits for ever: {descriptor}"
            assert all(not each.queue for each in group.descriptors.values()), (
                f"group {gid}: {group.descriptors}"
            )

    def check(self) -> None:
        rows = {
            gid: group.descriptors[SHARD] for gid, group in self.groups.items() if SHARD in group.descriptors
        }
        serving = [gid for gid, descriptor in rows.items() if descriptor.serves]
        assert len(serving) < 2, f"groups {serving} serve it"
        assert all(self.versions[gid] == self.newest for gid in serving), (
            "a group serves an outdated version of the shard"
        )
        full = [
            gid
            for gid, descriptor in rows.items()
            if descriptor.state in FULL and self.versions[gid] == self.newest
        ]
        assert full, "no group has the data any more"
        for group in self.groups.values():
            group.check()


def walk(seed: int, count: int = 3, steps: int = 300) -> Counter[str]:
    """Do one walk. Raises AssertionError."""
    chain = Chain(Random(seed), count)
    for _ in range(steps):
        chain.step()
    chain.finish()
    return chain.counts
