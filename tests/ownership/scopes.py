"""The bounds of each search. Within them, everything happens in every possible order."""

import re
from dataclasses import astuple, dataclass, field, fields
from shlex import quote

from tests.ownership.writes import MAX_GROUPS

ALL_OPERATIONS = "move,split,merge,join,leave"
KNOWN_OPERATIONS = f"{ALL_OPERATIONS},force"
MAP_DISASTERS = "recover-map,lose-map"
ALL_DISASTERS = f"recover,lose,{MAP_DISASTERS}"
COMMAND = re.compile(r"move \d \d|(split|merge|join|leave) \d|leave \d --force")


def _bound(default, help):
    return field(default=default, metadata={"help": help})


@dataclass(frozen=True)
class Scope:
    groups: int = _bound(3, "the number of groups")
    spare: int = _bound(0, "how many of them have not joined at first")
    shards: int = _bound(1, "the number of shards at first: 1 or 2")
    operations: str = _bound(
        "move", f"the kinds of changes of the map, from {ALL_OPERATIONS}, and force for `leave --force`"
    )
    changes: int = _bound(2, "the number of changes of the map")
    script: str = _bound("", "the only changes, in their order, such as 'move 1 2,split 1,leave 2 --force'")
    disasters: int = _bound(1, "the number of disasters")
    kinds: str = _bound(
        "recover",
        "the kinds of disasters: a group continues from any earlier state (recover) or loses all disks (lose), "
        "or the controllers do (recover-map, lose-map)",
    )
    tails: bool = _bound(False, "a survivor's log may end with an entry that was never committed")
    silent: int = _bound(0, "how many running groups a round of a reconciler, a repair or `status` may miss")
    repairs: int = _bound(0, "how often the operator repairs or repeats `recover` without waiting for advice")
    delays: int = _bound(0, "how many replies arrive after any number of other steps")
    abandons: int = _bound(0, "how often a target abandons a stalled copy")
    elections: int = _bound(0, "how often a new leader takes over during a recovery or a delay")
    undos: int = _bound(0, "how many commands the operator types to undo a move, if `status` advises that")
    stops: int = _bound(0, "how many groups the operator stops for good, as soon as `leave` allows that")
    watched: bool = _bound(False, "`status` runs in every state before a disaster, which triples their cost")

    def __post_init__(self):
        """Raises ValueError, because a misspelled scope would pass without checking what was meant."""
        for given, known in ((self.operations, KNOWN_OPERATIONS), (self.kinds, ALL_DISASTERS)):
            if unknown := set(given.split(",")) - set(known.split(",")):
                raise ValueError(f"{min(unknown)!r} is not one of {known}")
        if self.script and (
            len(self.commands) != self.changes or not all(map(COMMAND.fullmatch, self.commands))
        ):
            raise ValueError("a script needs one command for each change, such as 'move 1 2' or 'leave 2'")
        if min(value for value in astuple(self) if isinstance(value, int)) < 0:
            raise ValueError("no bound may be negative")
        if not self.spare < self.groups <= MAX_GROUPS or self.shards not in (1, 2):
            raise ValueError(
                f"a scope needs 1 or 2 shards, and 1 to {MAX_GROUPS} groups, not all of them spare"
            )

    @property
    def commands(self):
        return self.script.split(",") if self.script else []

    def __str__(self):
        """The options of the command line for this scope."""
        options = []
        for bound in fields(self):
            value = getattr(self, bound.name)
            if value != bound.default:
                options.append(f"--{bound.name}" if value is True else f"--{bound.name} {quote(str(value))}")
        return " ".join(options)


def scripted(script, **bounds):
    """A scope without disasters, for a sequence of changes that is too long to try all others like it."""
    return Scope(script=script, changes=script.count(",") + 1, disasters=0, **bounds)


QUICK = {"smallest": Scope(groups=2, changes=1)}

CI = {
    # No disaster.
    "three-changes": Scope(groups=2, changes=3, disasters=0, operations=ALL_OPERATIONS),
    "two-watched-changes": Scope(groups=2, disasters=0, operations=ALL_OPERATIONS, watched=True),
    "round-trip": scripted("move 1 2,move 1 3,move 1 2,move 1 1"),
    "forced-leave": scripted("leave 2,leave 1 --force", groups=2, stops=1, watched=True),
    "undone-moves": Scope(
        groups=2, operations="move,leave", changes=1, disasters=0, silent=1, undos=2, stops=1, watched=True
    ),
    "cancelled-then-stopped": scripted("move 1 2,leave 2,leave 1", silent=1, stops=1),
    "drained-in-turn": scripted("leave 1,leave 2", silent=1, stops=1),
    # A group is recovered.
    "silent-groups": Scope(silent=1),
    "abandoned-tails": Scope(groups=2, tails=True, abandons=1, silent=1),
    "all-operations": Scope(groups=2, operations=ALL_OPERATIONS, tails=True),
    "two-shards": Scope(groups=2, shards=2, operations="move,merge", tails=True),
    "delays": Scope(groups=2, delays=1),
    "all-faults": Scope(
        groups=2, changes=1, tails=True, silent=1, repairs=1, delays=1, abandons=1, elections=1
    ),
    "recovered-round-trip": Scope(script="move 1 2,move 1 3,move 1 1", changes=3),
    # A group loses all disks.
    "lost-groups": Scope(operations="move,leave", kinds="lose"),
    "broken-chain": Scope(script="move 1 2,move 1 3,move 1 1", changes=3, kinds="lose", repairs=2),
    # The controllers are recovered, or lose all disks.
    "lost-map": Scope(groups=2, operations=ALL_OPERATIONS, kinds=MAP_DISASTERS, tails=True),
    "hasty-rebuilds": Scope(groups=2, kinds=MAP_DISASTERS, silent=1, repairs=1),
    "repeated-rebuilds": Scope(groups=2, changes=1, kinds=MAP_DISASTERS, repairs=2),
    # Any one disaster.
    "new-group": Scope(
        groups=2, spare=1, shards=2, operations="join", changes=1, kinds=ALL_DISASTERS, tails=True
    ),
    "delayed-repairs": Scope(groups=2, changes=1, kinds=ALL_DISASTERS, repairs=1, delays=1),
    # Two disasters.
    "two-disasters": Scope(
        groups=2, changes=1, disasters=2, kinds="recover,lose,recover-map", tails=True, abandons=1
    ),
}

RELEASE = {
    # No disaster.
    "watched-changes": Scope(
        groups=2, changes=3, disasters=0, operations=KNOWN_OPERATIONS, stops=1, watched=True
    ),
    "two-shards-three-changes": Scope(
        groups=2, shards=2, changes=3, disasters=0, operations="move,split,merge"
    ),
    "stopped-groups": Scope(operations="move,leave", disasters=0, silent=1, stops=1),
    # One disaster, after more changes.
    "tails": Scope(operations="move,leave", tails=True),
    "repeated-repairs": Scope(kinds="lose", silent=1, repairs=2),
    "broken-chains": Scope(changes=3, kinds="lose", repairs=2),
    "three-moves": Scope(changes=3),
    "two-shards-all-changes": Scope(
        groups=2, shards=2, operations="move,merge,split,leave", kinds="recover,lose", tails=True
    ),
    "all-hasty-rebuilds": Scope(groups=2, operations=ALL_OPERATIONS, kinds="recover-map", silent=1, repairs=1),
    # Two disasters.
    "thaw-across-recoveries": Scope(groups=2, changes=1, disasters=2, tails=True, delays=1, abandons=1),
    "interrupted-recoveries": Scope(groups=2, disasters=2, delays=1),
    "two-tails": Scope(groups=2, disasters=2, tails=True),
    "two-lost-groups": Scope(operations="move,leave", disasters=2, kinds="lose"),
    "two-moves-two-disasters": Scope(disasters=2, kinds="recover,lose"),
    "two-silent-disasters": Scope(changes=1, disasters=2, kinds="recover,lose", tails=True, silent=1),
    "two-abandoned-tails": Scope(groups=2, disasters=2, tails=True, abandons=1),
    "recovery-after-rebuild": Scope(groups=2, disasters=2, kinds="recover,recover-map"),
}

SCOPES = QUICK | CI | RELEASE
