"""Group membership and quorums: voters, learners (thesis §4.2.1) and joint consensus (§6, thesis §4.3).

A *membership* is what the paper calls a configuration. A learner receives the log but does not vote. In a
*joint* membership, a quorum needs a majority of both the incoming and the outgoing voters. Only this module
defines what a quorum is.

The current membership is the newest one in the log, committed or not. Unlike in etcd, a MEMBERSHIP entry takes
effect when it is appended, and is undone if it is truncated. The state machine stores the newest membership
that it has applied, so that it survives log compaction, and includes it in snapshots.
"""

import json
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from shardkv.raft.protocol.messages import MAX_NODE, Entry, EntryKind, Index, NodeId
from shardkv.wire.util.bounded_json import parse_json

MAX_ENCODED_BYTES = 1 << 20  # This limits the size of an encoded membership.
# `shardkv recover` skips this many terms, which is more elections than a replica can have missed.
SKIPPED_TERMS = 1 << 20


@dataclass(frozen=True, slots=True)
class Membership:
    """The replicas of a group, with their addresses and the incarnations of their disks.

    `outgoing` is empty unless the membership is joint. If `voters` is empty, this replica has not learned the
    membership yet. `incarnations` lacks the replicas that have not been in contact yet
    (`raft/membership/incarnations.py`). `abandoned` maps the replicas that an operator gave up permanently
    (`raft/membership/recover.py`) to their last incarnations, or to 0 if unknown.

    `is_recovering` means that such a recovery may have lost committed entries, and that the group has yet to
    deal with that. Raft only passes it on.
    `unproven` lasts as long. It has the group's notes on entries that perhaps only the recovery has committed.
    """

    voters: frozenset[NodeId]
    outgoing: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    addresses: Mapping[NodeId, str] = field(default_factory=dict, hash=False)
    incarnations: Mapping[NodeId, int] = field(default_factory=dict, hash=False)
    abandoned: Mapping[NodeId, int] = field(default_factory=dict, hash=False)
    is_recovering: bool = False
    unproven: frozenset[tuple[int, ...]] = frozenset()
    # The sets of voters, each of which needs a majority of its own.
    voter_sets: tuple[frozenset[NodeId], ...] = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        assert not self.learners & (self.voters | self.outgoing), (
            "a replica cannot be both a learner and a voter"
        )
        object.__setattr__(self, "voter_sets", tuple(filter(None, (self.voters, self.outgoing))))

    @classmethod
    def of(cls, addresses: Mapping[NodeId, str]) -> Membership:
        """Return a membership in which all these replicas are voters."""
        return cls(frozenset(addresses), addresses=dict(addresses))

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def describe(self) -> str:
        """Format the membership for log lines, as in "1, 2, 4; 3 leaves; 5 learns"."""
        voters = ", ".join(str(node) for node in sorted(self.voters)) or "not known yet"
        leaving = [f"{node} leaves" for node in sorted(self.outgoing - self.voters)]
        learning = [f"{node} learns" for node in sorted(self.learners)]
        return "; ".join([voters, *leaving, *learning])

    def leave_joint(self) -> Membership:
        """Return the membership that follows a joint one, without the outgoing voters."""
        return replace(self, outgoing=frozenset()).members_only()

    def without(self, nodes: Set[NodeId]) -> Membership:
        """The same group without these replicas."""
        return replace(
            self, voters=self.voters - nodes, outgoing=self.outgoing - nodes, learners=self.learners - nodes
        ).members_only()

    def members_only(self) -> Membership:
        """The membership without addresses and incarnations of replicas that are not members."""
        kept = self.members()
        addresses = {node: self.addresses[node] for node in kept if node in self.addresses}
        incarnations = {node: self.incarnations[node] for node in kept if node in self.incarnations}
        return replace(self, addresses=addresses, incarnations=incarnations)

    def encode(self) -> bytes:
        """Serialize the membership, for a MEMBERSHIP entry or for a state machine to store."""
        fields: dict[str, object] = {
            "voters": sorted(self.voters),
            "outgoing": sorted(self.outgoing),
            "learners": sorted(self.learners),
            "addresses": {str(node): self.addresses[node] for node in sorted(self.addresses)},
            "incarnations": {
                str(node): format_incarnation(self.incarnations[node]) for node in sorted(self.incarnations)
            },
        }
        if self.abandoned:
            fields["gone"] = {
                str(node): format_incarnation(self.abandoned[node]) for node in sorted(self.abandoned)
            }
        if self.is_recovering:
            fields["recovering"] = True
        if self.unproven:
            fields["unproven"] = sorted(self.unproven)
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Parse the output of `encode`. Raises ValueError for anything else."""
        try:
            fields = parse_json(data, MAX_ENCODED_BYTES)
            disks = {int(node): int(disk, 16) for node, disk in fields.get("incarnations", {}).items()}
            if not all(0 < disk < 1 << 64 for disk in disks.values()):
                raise ValueError("an incarnation has more than 64 bits")
            return cls(
                _nodes(fields["voters"]),
                _nodes(fields["outgoing"]),
                _nodes(fields["learners"]),
                {int(node): str(address) for node, address in fields["addresses"].items()},
                disks,
                {int(node): int(disk, 16) for node, disk in fields.get("gone", {}).items()},
                bool(fields.get("recovering")),
                frozenset(tuple(map(int, note)) for note in fields.get("unproven", ())),
            )
        except (KeyError, TypeError, AttributeError, AssertionError, RecursionError) as error:
            raise ValueError(f"not a membership: {error!r}") from None

    def members(self) -> list[NodeId]:
        """All replicas that receive the log, in a fixed order."""
        return sorted(self.voters | self.outgoing | self.learners)

    def is_member(self, node: NodeId) -> bool:
        return self.is_voter(node) or node in self.learners

    def addresses_of(self, nodes: frozenset[NodeId]) -> tuple[str, ...]:
        """The addresses of these members, in the order of their IDs."""
        return tuple(self.addresses[node] for node in sorted(nodes))

    def is_voter(self, node: NodeId) -> bool:
        return node in self.voters or node in self.outgoing


def format_incarnation(incarnation: int) -> str:
    """Format an incarnation in hexadecimal, for display and for JSON."""
    return f"{incarnation:016x}"


def _nodes(numbers: Iterable[object]) -> frozenset[NodeId]:
    """Validate a list of replica IDs. Raises ValueError for anything that cannot be one."""
    for number in numbers:
        if type(number) is not int or not 0 < number <= MAX_NODE:
            raise ValueError(f"not a membership: {number!r} is not a replica's number")
    return frozenset(numbers)  # type: ignore[arg-type]  # checked above


# ---- Quorums


class VoteResult(Enum):
    """The outcome of a round of votes so far."""

    WON = auto()
    LOST = auto()
    PENDING = auto()


def majority(count: int) -> int:
    """The size of a majority of `count` voters."""
    return count // 2 + 1


def quorum_index(membership: Membership, match: Mapping[NodeId, Index]) -> Index:
    """The highest index that a quorum has reached. Also used for read rounds and times.

    A replica that is missing from `match` counts as 0.
    """
    result: Index | None = None
    for voter_set in membership.voter_sets:
        # In descending order, a majority has reached the value of its last member.
        ranked = sorted([match.get(node, 0) for node in voter_set], reverse=True)
        reached = ranked[majority(len(voter_set)) - 1]
        result = reached if result is None else min(result, reached)
    return result or 0


def tally(membership: Membership, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return an election's outcome so far. A duplicate vote counts once, because `votes` is keyed by voter."""
    won = True
    for voter_set in membership.voter_sets:
        granted = sum(1 for node in voter_set if votes.get(node) is True)
        rejected = sum(1 for node in voter_set if votes.get(node) is False)
        if len(voter_set) - rejected < majority(len(voter_set)):
            return VoteResult.LOST
        won = won and granted >= majority(len(voter_set))
    return VoteResult.WON if won and membership.voters else VoteResult.PENDING


def has_quorum(membership: Membership, active: Mapping[NodeId, bool]) -> bool:
    """Whether the replicas that are `active` form a quorum (CheckQuorum, thesis §6.2)."""
    return tally(membership, {node: up for node, up in active.items() if up}) is VoteResult.WON


# ---- Membership changes


def next_membership(current: Membership, target: Membership) -> Membership:
    """Return the membership to append on the way from `current` to `target`: `target` itself, or the joint one.

    The members' incarnations are kept. Raises ValueError for a new voter that was not a learner, for a group
    without voters, or for a member's ID with a new disk. In the last case the votes of both disks would count
    as one replica's, so the member must be removed first.
    """
    if target.is_joint or not target.voters:
        raise ValueError("the new membership must have voters, and must not be joint")
    non_members = target.voters - current.voters - current.learners
    if non_members:
        raise ValueError(f"replicas {sorted(non_members)} must be learners before they can vote")
    for node in sorted(target.incarnations.keys() & current.incarnations.keys()):
        if target.incarnations[node] != current.incarnations[node]:
            raise ValueError(f"replica {node} is a member with another disk: remove it from the group first")
    incarnations = {**current.incarnations, **target.incarnations}
    addresses = {**current.addresses, **target.addresses}
    abandoned = {node: disk for node, disk in current.abandoned.items() if not target.is_member(node)}
    if target.voters == current.voters:
        return replace(target, incarnations=incarnations, abandoned=abandoned).members_only()
    return Membership(
        voters=target.voters,
        outgoing=current.voters,
        learners=target.learners - current.voters,  # A demoted voter still votes in the joint membership.
        addresses=addresses,
        incarnations=incarnations,
        abandoned=abandoned,
    )


class MembershipHistory:
    """The memberships in a log, each with the index where it takes effect. The first predates the entries."""

    def __init__(self, index: Index, membership: Membership, entries: Iterable[Entry] = ()) -> None:
        self._history = [(index, membership)]
        # The newest membership and the index of its entry are cached, because every message needs them. If that
        # entry is compacted, the index is at most the log's base.
        self.index = index
        self.current = membership
        self.extend(entries)

    def may_campaign(self, node: NodeId, commit_index: Index) -> bool:
        """Whether `node` is a voter in the last committed membership, or in any later one.

        Until the newest membership is committed, a replica that it removes may be the only
        one whose log is complete enough to lead (thesis §4.2.2, Figure 4.6).
        """
        for index, membership in reversed(self._history):
            if membership.is_voter(node):
                return True
            if index <= commit_index:
                return False
        return False

    def is_sole_possible_leader(self, node: NodeId) -> bool:
        """Whether `node` is the only voter, and no voter that was just removed may still lead.

        A leader that removes itself leads until the end of the joint membership is committed (thesis §4.2.2).
        """
        is_or_follows_joint = any(membership.is_joint for _, membership in self._history[-2:])
        return self.current.voters == {node} and not is_or_follows_joint

    def extend(self, entries: Iterable[Entry]) -> bool:
        """Record entries that were appended to the log. Returns whether they changed the membership."""
        before = self.index
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP and entry.index > self.index:
                self.index, self.current = entry.index, Membership.decode(entry.data)
                self._history.append((self.index, self.current))
        return self.index > before

    def truncate(self, index: Index) -> bool:
        """Undo the memberships from `index` on, after a truncation. Returns whether the current one changed."""
        before = len(self._history)
        while len(self._history) > 1:
            newest_index, _ = self._history[-1]
            if newest_index < index:
                break
            self._history.pop()
        self.index, self.current = self._history[-1]
        return len(self._history) < before

    def compact(self, index: Index) -> None:
        """Drop the memberships that were superseded at or before `index`, after a compaction."""
        while len(self._history) > 1:
            superseded_at, _ = self._history[1]
            if superseded_at > index:
                break
            del self._history[0]

    def restore(self, index: Index, membership: Membership) -> None:
        """Restart the history from a snapshot's `membership` at `index`. Later ones in the log still apply."""
        later = [(at, each) for at, each in self._history if at > index]
        self._history = [(index, membership), *later]
        self.index, self.current = self._history[-1]
