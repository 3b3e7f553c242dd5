"""What must work while faults last. Pure. The table in docs/guarantees.md says the same in words.

The model only demands. Where it demands nothing, a call may work or fail.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import combinations, product

from shardkv.raft.protocol.space import Space
from tests.sim.processes import CONTROLLER

# A majority can do each of these things if all of its disks have one of these levels.
READ = (Space.ENOUGH, Space.LOW, Space.FULL)
COMMIT = (Space.ENOUGH, Space.LOW)  # This is enough for deletes, and for the steps of a move's source.
WRITE = (Space.ENOUGH,)


@dataclass(frozen=True)
class Group:
    voter_sets: Sequence[Set[str]]  # The voters' addresses. There are two sets during a membership change.
    leader: str = ""
    is_registered: bool = True  # The controllers have recorded its disks. It gets no shard before that.
    lagging: Set[str] = frozenset()  # The running replicas whose commit index is below the leader's.


@dataclass(frozen=True)
class Place:
    """The group that has all of a key's data."""

    gid: int
    frozen_for: int = 0  # The group has frozen the shard, to hand it over to this one.


@dataclass(frozen=True)
class Caller:
    address: str
    # The controllers and the replicas of groups that it knows. A caller that has made no call knows none.
    known_replicas: Set[str] = frozenset()


@dataclass(frozen=True)
class Model:
    groups: Mapping[int, Group]
    running: Mapping[str, Space]  # The replicas that are neither dead nor frozen, with their free space.
    broken_links: Set[frozenset[str]] = field(default_factory=frozenset)  # One direction is enough.
    is_map_empty: bool = False  # After `leave --force` of the last group, no shard serves until one joins.

    # ---- Groups

    def are_linked(self, one: str, other: str) -> bool:
        return frozenset((one, other)) not in self.broken_links

    def candidates(self, gid: int, needs: Sequence[Space] = READ) -> list[str]:
        """The replicas that could lead a group, because they reach a majority with that much space."""
        voter_sets = self.groups[gid].voter_sets if gid in self.groups else []
        able = {address for address, space in self.running.items() if space in needs}

        def has_majority(candidate: str, voters: Set[str]) -> bool:
            return 2 * sum(self.are_linked(candidate, voter) for voter in voters & able) > len(voters)

        newest_voters = voter_sets[0] if voter_sets else set()
        return [
            candidate
            for candidate in sorted(able & newest_voters)
            if all(has_majority(candidate, voters) for voters in voter_sets)
        ]

    def can_cooperate(self, needs: Mapping[int, Sequence[Space]]) -> bool:
        """Whether these groups could have leaders that all reach each other."""
        choices = product(*(self.candidates(gid, space) for gid, space in needs.items()))
        return any(all(self.are_linked(*pair) for pair in combinations(leaders, 2)) for leaders in choices)

    def _leader(self, gid: int) -> str:
        return self.groups[gid].leader if gid in self.groups else ""

    def _readers(self, caller: Caller, gid: int) -> set[str]:
        """The replicas that the caller reaches, and that serve reads, because they reach their leader."""
        ends = caller.address, self._leader(gid)
        linked = {each for each in self.candidates(gid) if all(self.are_linked(each, end) for end in ends)}
        return {each for each in linked if self._can_reach_the_read_index(each, gid)}

    def _can_reach_the_read_index(self, address: str, gid: int) -> bool:
        """A FULL follower drops new entries, so it serves no reads once its group has committed one."""
        return self.running[address] in COMMIT or address not in self.groups[gid].lagging

    def _reaches_the_leader(self, caller: Caller, gid: int, needs: Sequence[Space]) -> bool:
        """A group does not change its leader for the sake of a caller."""
        return bool(self.candidates(gid, needs)) and self.are_linked(caller.address, self._leader(gid))

    # ---- Callers

    def has_controllers(self, caller: Caller) -> bool:
        """A running caller may need longer than a timeout to find a controller that is new to it."""
        readers = self._readers(caller, CONTROLLER)
        return bool(readers & caller.known_replicas if caller.known_replicas else readers)

    def can_administer(self, caller: Caller) -> bool:
        return self._reaches_the_leader(caller, CONTROLLER, WRITE)

    def _can_find(self, caller: Caller, place: Place) -> bool:
        if self.is_map_empty:
            return False
        if place.frozen_for:  # It is unavailable until its two groups have agreed which of them serves it.
            return False
        return self.has_controllers(caller) or bool(self._readers(caller, place.gid) & caller.known_replicas)

    def can_read(self, caller: Caller, place: Place) -> bool:
        return self._can_find(caller, place) and bool(self._readers(caller, place.gid))

    def can_delete(self, caller: Caller, place: Place) -> bool:
        return self._can_find(caller, place) and self._reaches_the_leader(caller, place.gid, COMMIT)

    def can_write(self, caller: Caller, place: Place) -> bool:
        return self._can_find(caller, place) and self._reaches_the_leader(caller, place.gid, WRITE)

    # ---- Work between groups

    def must_unfreeze(self, place: Place) -> bool:
        """Whether a frozen shard must be served again, by its source or by its target."""
        return self.can_cooperate({place.gid: COMMIT, place.frozen_for: COMMIT})

    def must_move(self, source: int, target: int) -> bool:
        """Whether a move must end. With equal groups, whether a split or a merge must end."""
        is_new = target in self.groups and not self.groups[target].is_registered
        return self.can_cooperate({CONTROLLER: COMMIT if is_new else READ, source: COMMIT} | {target: WRITE})

    def must_resolve(self, gids: Set[int]) -> bool:
        """Whether a transaction over these groups must release its keys, even if its clerk has died."""
        return self.can_cooperate({CONTROLLER: READ} | dict.fromkeys(gids, COMMIT))
