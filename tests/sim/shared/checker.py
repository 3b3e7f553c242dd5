"""Checks that a history is strictly serializable, with `model.py` as the specification.

It has two steps. `key_search.py` finds the possible orders of each key's calls. What holds in all of them then
becomes the edges of a graph over all keys, as in Elle (`tests/check/serializability.py`), which must have no
cycle. A call that has several possible places at a key gets only the edges that all of them have. So the
checker never rejects a correct history, but it can miss a fault among writes of equal values.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from tests.sim.shared.history import DONE, UNKNOWN, Call, History
from tests.sim.shared.key_search import KeySearch, Placement
from tests.sim.shared.model import UNSEEN, Operation
from tests.sim.shared.shortest import needed_for_failure, only_observes, shortest_cycle

SHOWN_LINES = 12  # A failure at one key has at most this many lines of each kind.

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
                raise WrongReply(_describe_dead_end(history, key, operations[key], required, key in locks))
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
    successors = defaultdict[Hashable, dict[Hashable, bytes | None]](
        dict
    )  # Each edge has the key that gives it.
    ends = sorted(call.ended for call in required)
    # Real time is a chain with a node for each end of a call, which saves an edge for each pair of calls.
    for earlier, later in pairwise(dict.fromkeys(ends)):
        successors[earlier][later] = None
    for key, found in placements.items():
        for earlier, later in _edges(key, found, len(history.changes[key]), required, ends):
            if earlier != later:
                successors[earlier][later] = None if _is_time(earlier) or _is_time(later) else key
    try:
        TopologicalSorter(successors).prepare()  # It takes them for predecessors, which gives the same cycles.
    except CycleError as error:
        raise WrongReply(_describe_cycle(successors, error.args[1])) from None


def _is_time(node: Hashable) -> bool:
    return not isinstance(node, Call | tuple)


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


def describe(call: Call, *keys: bytes) -> str:
    """One line for a call. With `keys`, it has only the operations on those."""
    operations = [_describe_operation(each) for each in call.operations if not keys or each.key in keys]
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


def _describe_cycle(
    successors: Mapping[Hashable, Mapping[Hashable, bytes | None]], found: list[Hashable]
) -> str:
    """Show the shortest cycle that meets the found one, with only the operations that order its calls."""
    starts = [node for node in found if not _is_time(node)]
    cycle = shortest_cycle(successors, starts, is_counted=lambda node: not _is_time(node))
    lines = ["each of these must precede the next, and the last the first:"]
    for earlier, node, later in zip([cycle[-1], *cycle[:-1]], cycle, [*cycle[1:], cycle[0]], strict=True):
        if isinstance(node, Call):
            lines.append(describe(node, *filter(None, (successors[earlier][node], successors[node][later]))))
        elif isinstance(node, tuple):
            lines.append(_describe_part(*node))
    return "\n".join(lines)


def _describe_dead_end(
    history: History, key: bytes, operations: Mapping[Call, list[Operation]], required: set[Call], is_lock: bool
) -> str:
    """Show the reads without which there would be an order, and the writes from them to the dead end."""
    changes = history.changes[key]
    reads = [call for call in operations if only_observes(operations[call])]
    writes = [call for call in operations if not only_observes(operations[call])]

    def search_with(some_reads: list[Call]) -> KeySearch:
        return KeySearch({call: operations[call] for call in writes + some_reads}, changes, required, is_lock)

    needed_reads = needed_for_failure(reads, lambda some: search_with(some).placements() is None)
    search = search_with(needed_reads)
    search.placements()
    (position, state), next_calls = search.dead_end()
    stuck = [call for call in next_calls if call in required]
    first = min([position] + [history.position_at(key, call.began) for call in stuck + needed_reads])
    shown_changes = [change for change in changes[first : position + 2] if change.version]

    # A write without a place may be the one that has taken effect although it must not, or in a wrong way.
    stuck_at = min([call.ended for call in stuck] or [changes[min(position + 1, len(changes) - 1)].time])
    relevant = search.placed_from(first) | set(needed_reads)
    for call in history.calls:
        is_in_window = changes[first].time <= call.began <= stuck_at
        on_key = [each for each in call.operations if each.key == key]
        if is_in_window and not only_observes(on_key):
            relevant.add(call)
    others = [call for call in history.calls if call in relevant and call not in stuck]
    return "\n".join(
        [
            f"no order of the calls on {key!r} goes beyond {state!s:.200}. The next calls would be",
            *(describe(call, key) for call in stuck[:SHOWN_LINES]),
            "The other calls that matter are",
            *(describe(call, key) for call in others[-SHOWN_LINES:]),
            "The replicas have applied",
            *(
                f"{at:9.4f}  version {version}: {value!r:.24}"
                for version, value, at in shown_changes[-SHOWN_LINES:]
            ),
        ]
    )
