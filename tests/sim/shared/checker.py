"""Checks that a history is strictly serializable, with `model.py` as the specification.

It has two steps. `key_search.py` finds the possible orders of each key's calls. What holds in all of them then
becomes the edges of a graph over all keys, as in Elle (`tests/check/serializability.py`), which must have no
cycle. A call that has several possible places at a key gets only the edges that all of them have. So the
checker never rejects a correct history, but it can miss a fault among writes of equal values.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from tests.sim.shared.history import DONE, UNKNOWN, Call, History
from tests.sim.shared.key_search import KeySearch, Placement
from tests.sim.shared.model import UNSEEN, Operation

SHOWN_CHANGES = 3  # A failure shows this many changes of its key before the dead end, and as many after it.
SHOWN_CALLS = 12

Placements = dict[Call | None, list[Placement]]


class WrongReply(AssertionError):
    """No order of the calls explains what the callers have seen."""


def check(history: History, keys: Iterable[bytes], locks: Collection[bytes] = ()) -> None:
    """Raises WrongReply. The keys of `locks` change without calls."""
    operations = {key: defaultdict[Call, list[Operation]](list) for key in (*keys, *locks)}
    for call in history.calls:
        if call.outcome is DONE or (call.outcome is UNKNOWN and call.is_write):
            for operation in call.operations:
                operations[operation.key][call].append(operation)
    required = {call for call in history.calls if call.outcome is DONE}

    placements: dict[bytes, Placements] = {}
    unchecked = list(operations)
    while unchecked:
        for key in unchecked:
            search = KeySearch(operations[key], history.changes[key], required, key in locks)
            if (found := search.placements()) is None:
                raise WrongReply(_describe_dead_end(history, key, search, operations[key]))
            placements[key] = found
        # A transaction with an unknown outcome that has changed one key must have taken effect at all of them.
        authors = {author for key in unchecked for author in _sole_authors(placements[key]).values()}
        applied = {call for call in authors - required if call.is_atomic}
        required |= applied
        spanning = {call for call in applied if len({each.key for each in call.operations}) > 1}
        unchecked = [key for key in operations if not spanning.isdisjoint(operations[key])]

    _check_totals(history, placements)
    _check_order(history, placements, required)


def _sole_authors(placements: Placements) -> dict[int, Call]:
    """The call that has made each change, by its position, as far as all orders agree."""
    authors = defaultdict[int, set[Call | None]](set)
    for call, places in placements.items():
        for place in places:
            for position in range(place.before + 1, place.after + 1):
                authors[position].add(call)
    return {
        position: calls.pop() for position, calls in authors.items() if len(calls) == 1 and None not in calls
    }


def _check_totals(history: History, placements: dict[bytes, Placements]) -> None:
    for call in history.calls:
        if call.outcome is DONE and call.total is not None:
            keys = {operation.key for operation in call.operations}
            counts = [[place.count for place in placements[key][call]] for key in keys]
            lowest, highest = sum(map(min, counts)), sum(map(max, counts))
            if highest < call.total.start or call.total.stop <= lowest:
                raise WrongReply(f"the total must be from {lowest} to {highest} in\n{describe(call)}")


# ---- The order across keys


def _check_order(history: History, placements: dict[bytes, Placements], required: set[Call]) -> None:
    graph = TopologicalSorter[Hashable]()
    ends = sorted(call.ended for call in required)
    # Real time is a chain with a node for each end of a call, which saves an edge for each pair of calls.
    for earlier, later in pairwise(dict.fromkeys(ends)):
        graph.add(later, earlier)
    for key, found in placements.items():
        for earlier, later in _edges(key, found, len(history.changes[key]), required, ends):
            if earlier != later:
                graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError as error:
        cycle = [node for node in error.args[1][1:] if isinstance(node, Call | tuple)]
        lines = [describe(node) if isinstance(node, Call) else _describe_part(*node) for node in cycle]
        text = "\n".join(["each of these must precede the next, and the last the first:", *lines])
        raise WrongReply(text) from None


def _edges(
    key: bytes, placements: Placements, change_count: int, required: set[Call], ends: list[float]
) -> Iterator[tuple[Hashable, Hashable]]:
    """The pairs of calls, changes and times that are in this order in all orders of one key."""

    def node_of(call: Call) -> Hashable:
        return call if call.is_atomic else (key, call)

    authors = _sole_authors(placements)
    changes = [node_of(authors[n]) if n in authors else (key, n) for n in range(change_count + 1)]
    yield from pairwise(changes)
    for call, places in placements.items():
        if call not in required:
            continue
        node = node_of(call)
        yield changes[min(place.before for place in places)], node
        yield node, changes[max(place.after for place in places) + 1]
        yield node, call.ended
        if earlier_ends := bisect_left(ends, call.began):
            yield ends[earlier_ends - 1], node
        yield from ((node_of(earlier), node) for earlier in call.after if earlier in required)


# ---- Descriptions


def describe(call: Call, key: bytes | None = None) -> str:
    """One line for a call. With `key`, it has only the operations on that key."""
    operations = [_describe_operation(each) for each in call.operations if key in (None, each.key)]
    total = "" if call.total is None else f", in all {call.total.start}"
    head = f"{call.began:9.4f} – {call.ended:9.4f}  {call.caller}: {call.name}, {call.outcome.value}"
    return f"{head}: {'; '.join(operations)}{total}"


def _describe_operation(operation: Operation) -> str:
    fields = {"": operation.argument, "ttl=": operation.ttl, "if ": operation.expected}
    words = [f"{name}{value!r:.24}" for name, value in fields.items() if value is not None]
    result = [] if operation.result is UNSEEN else [f"→ {operation.result!s:.48}"]
    return " ".join([operation.kind, repr(operation.key), *words, *result])


def _describe_part(key: bytes, part: Call | int) -> str:
    return describe(part, key) if isinstance(part, Call) else f"{'':23}change {part} of {key!r}"


def _describe_dead_end(history: History, key: bytes, search: KeySearch, searched: Collection[Call]) -> str:
    """Show the calls around the place at which the longest order ends."""
    (position, state), next_calls = search.dead_end()
    changes = history.changes[key][max(0, position - SHOWN_CHANGES + 1) : position + SHOWN_CHANGES + 1]
    following = history.changes[key][position + 1 : position + 2]
    stuck_at = min([call.ended for call in next_calls] + [change.time for change in following])
    on_key = [call for call in history.calls if any(each.key == key for each in call.operations)]
    earlier = [call for call in on_key if call.began <= stuck_at and call not in next_calls]
    relevant = [call for call in earlier if call.is_write or call in searched]
    return "\n".join(
        [
            f"no order of the calls on {key!r} goes beyond {state!s:.200}. The next calls would be",
            *(describe(call, key) for call in next_calls[-SHOWN_CALLS:]),
            "The calls before them are",
            *(describe(call, key) for call in relevant[-SHOWN_CALLS:]),
            "The replicas have applied",
            *(f"{change.time:9.4f}  version {change.version}: {change.value!r:.24}" for change in changes),
        ]
    )
