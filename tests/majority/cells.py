"""The parts of the table: its conditions (the columns), its rows, and what a cell can say."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

LINK_BYTES_PER_SECOND = 1_000_000  # The narrow link has 8 Mbit/s in each direction.
LOOKUP_SECONDS = 5.0  # glibc waits this long for a dead name server.


class Condition(Enum):
    """The state of a cluster. The faulty machine is the first of every address list."""

    HEALTHY = "healthy"  # It has no column, and only shows how fast each row usually is.
    DEAD = "dead"
    FROZEN = "frozen"
    NO_CONTROLLERS = "no_controllers"
    NARROW = "narrow"
    EXPIRED = "expired"  # Its certificate expires while it leads every group, and its connections stay open.
    SLOW_DNS = "slow_dns"  # The clients' first name server is dead. No machine is faulty.


class Kind(Enum):
    """A kind of cluster. Each has three machines, and each condition gets a new one."""

    NODES = "nodes"
    BY_HAND = "by_hand"
    FOR_CLERKS = "for_clerks"  # Nodes that retain changes.
    WITH_SPARE = "with_spare"  # Nodes, and a fourth machine that can replace the faulty one.
    UNFOUNDED = "unfounded"
    UPGRADED = "upgraded"  # Nodes whose groups still have the feature level of an earlier release.
    MAP_LOST = "map_lost"  # Nodes whose controllers have all lost their disks.
    TLS = "tls"  # Real nodes, with TLS and access control.
    LOCAL = "local"  # The real processes of `shardkv up`, with a secret.


@dataclass(frozen=True)
class Refusal:
    """An error. `cause` and `advice` are regular expressions that its message must contain."""

    kind: int | type[Exception]  # The exit status of a command, or the exception of a call.
    cause: str
    advice: str = ""
    # The advice is to repeat the command with this option, which must work in the same state. Without one, the
    # command must work once the fault is repaired.
    option: str = ""
    # The error says that part of the job is done, and names the command that completes it after the repair.
    is_partial: bool = False


WORKS = None


class Cells(NamedTuple):
    """The outcome of a row under each condition."""

    dead: Refusal | None
    frozen: Refusal | None
    no_controllers: Refusal | None
    narrow: Refusal | None
    expired: Refusal | None
    slow_dns: Refusal | None


@dataclass(frozen=True)
class Row:
    name: str  # A command without its arguments, or `clerk.METHOD`.
    run: Callable  # It takes the cluster, and raises unless the row has done its job.
    cells: Cells
    kinds: tuple[Kind, ...]
    prepare: Callable = lambda cluster: None  # This runs first, under the same condition, and is not timed.

    def expected(self, condition: Condition) -> Refusal | None:
        return WORKS if condition is Condition.HEALTHY else getattr(self.cells, condition.value)
