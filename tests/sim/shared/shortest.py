"""Shortens a wrong history, as far as that is cheap, so that `checker.py` can print it."""

from collections import deque
from collections.abc import Callable, Hashable, Mapping, Sequence

from tests.sim.shared.model import IMPOSSIBLE, READS, Operation

# Each of these writes has changed nothing if it has this result.
REFUSALS = {
    "cas": False,
    "put_if": None,
    "delete_if": False,
    "delete": False,
    "expire": False,
    "incr": IMPOSSIBLE,
}


def only_observes(operations: Sequence[Operation]) -> bool:
    """Whether a right history stays right without these operations. Without a write, it would not."""
    return all(each.kind in READS or REFUSALS.get(each.kind, each) is each.result for each in operations)


def needed_for_failure[T](items: Sequence[T], fails_with: Callable[[list[T]], bool]) -> list[T]:
    """Remove ever smaller runs of items, as in Zeller's delta debugging, until each remaining one is needed.

    Later items go first, so the earliest of several failures remains.
    """
    needed, size = list(items), len(items)
    while size:
        for start in reversed(range(0, len(needed), size)):
            if fails_with(rest := needed[:start] + needed[start + size :]):
                needed = rest
        size //= 2
    return needed


def shortest_cycle(
    successors: Mapping[Hashable, Mapping[Hashable, object]],
    starts: Sequence[Hashable],
    is_counted: Callable[[Hashable], bool],
) -> list[Hashable]:
    """The cycle with the fewest counted nodes through any of `starts`, each of which is counted and on one."""
    cycles = [_shortest_cycle_through(start, successors, is_counted) for start in starts]
    return min(cycles, key=lambda cycle: sum(map(is_counted, cycle)))


def _shortest_cycle_through(
    start: Hashable,
    successors: Mapping[Hashable, Mapping[Hashable, object]],
    is_counted: Callable[[Hashable], bool],
) -> list[Hashable]:
    """A breadth-first search, in which the nodes that do not count go to the front of the queue."""
    predecessors, queue = dict[Hashable, Hashable](), deque([start])
    while start not in predecessors:
        node = queue.popleft()
        for successor in successors.get(node, ()):
            if successor not in predecessors:
                predecessors[successor] = node
                (queue.append if is_counted(successor) else queue.appendleft)(successor)
    cycle = [predecessors[start]]
    while cycle[-1] != start:
        cycle.append(predecessors[cycle[-1]])
    return cycle[::-1]
