"""A strict serializability checker: builds a dependency graph of the transactions, and searches it for a cycle.

It follows Kingsbury and Alvaro, "Elle" (2020). The order of every key's versions is known, so nothing is
guessed. If the graph has no cycle, any order that it allows explains every reply, and if it has one, no order
does. An edge from A to B is one of:

    ww    B wrote the version after one that A wrote.
    wr    B read a version that A wrote.
    rw    B wrote the version after one that A read.
    time  A returned before B was called.

Real time is a chain of nodes, one for each return. That takes two edges per call instead of one per pair of
calls.

A call on one key is a transaction of one operation. A range read is a read of each key that may lie in the
range, including absent ones. An unanswered call counts if one of its versions exists.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import inf


class Outcome(Enum):
    """The outcome that was reported to the caller."""

    DONE = "done"
    NOT_DONE = "not done"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, eq=False)
class Call:
    """A transaction: the versions that it read and wrote, by key. Version 0 is the key's absence, 1 its first
    value.
    """

    name: str
    called: float
    returned: float = inf
    # The versions that the transaction read before its own writes.
    reads: Mapping[bytes, int] = field(default_factory=dict)
    writes: Mapping[bytes, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, eq=False)
class Appended:
    """A transaction on keys that have lists: each value is the appended tokens, each of which ends with ";"."""

    name: str
    called: float
    returned: float = inf
    outcome: Outcome = Outcome.DONE
    reads: Mapping[bytes, bytes | None] = field(default_factory=dict)
    appends: Mapping[bytes, bytes] = field(default_factory=dict)  # Each token includes its ";".


class NotSerializable(AssertionError):
    """No order explains the replies. The message gives the reason."""


def check_history(calls: Iterable[Call]) -> int:
    """Check a history, and return the number of calls. Raises NotSerializable."""
    transactions = list(calls)
    writers = _writers(transactions)
    # The second half of the nodes are the return times.
    edges: list[dict[int, str]] = [{} for _ in range(2 * len(transactions))]
    for key, by_version in writers.items():
        for version, number in enumerate(by_version[1:], 1):
            if version > 1:
                _add(edges, by_version[version - 1], number, f"ww {key!r}")
    for number, call in enumerate(transactions):
        for key, version in call.reads.items():
            by_version = writers.get(key, [-1])
            if version >= len(by_version):
                raise NotSerializable(f"{call.name} read version {version} of {key!r}, which nobody wrote")
            if version and by_version[version] == number:
                raise NotSerializable(
                    f"{call.name} read what it wrote to {key!r} itself, as if it had been there"
                )
            if version:
                _add(edges, by_version[version], number, f"wr {key!r}")
            if version + 1 < len(by_version):
                _add(edges, number, by_version[version + 1], f"rw {key!r}")
    _add_time(edges, transactions)
    _check_acyclic(edges, transactions)
    return len(transactions)


def check_appends(history: Sequence[Appended], final: Mapping[bytes, bytes | None]) -> int:
    """Check list-append transactions. A list itself shows the order of its versions.

    `final` has every key's value at the end. Also raises NotSerializable if a list is not a prefix of the final
    one, or if a write appears twice, appears in part, appears although it was reported as not done, or is
    missing although it was done.
    """
    places: dict[bytes, dict[bytes, int]] = {}
    prefixes: dict[bytes, list[int]] = {}
    for key, value in final.items():
        tokens = _tokens(value)
        places[key] = {token: number for number, token in enumerate(tokens, 1)}
        if len(places[key]) < len(tokens):
            raise NotSerializable(f"{key!r} has a write twice: {value!r}")
        ends = [0]
        for token in tokens:
            ends.append(ends[-1] + len(token))
        prefixes[key] = ends
    calls = [
        Call(each.name, each.called, each.returned, _versions(each, final, prefixes), writes)
        for each in history
        if (writes := _written(each, places)) is not None
    ]
    return check_history(calls)


def _tokens(value: bytes | None) -> list[bytes]:
    return [token + b";" for token in (value or b"").split(b";")[:-1]]


def _versions(
    call: Appended, final: Mapping[bytes, bytes | None], prefixes: Mapping[bytes, list[int]]
) -> dict[bytes, int]:
    versions = {}
    for key, seen in call.reads.items():
        value, whole = seen or b"", final.get(key) or b""
        if not whole.startswith(value) or len(value) not in prefixes.get(key, [0]):
            raise NotSerializable(f"{call.name} read {value!r} of {key!r}, which ended as {whole!r}")
        versions[key] = prefixes[key].index(len(value)) if value else 0
    return versions


def _written(call: Appended, places: Mapping[bytes, Mapping[bytes, int]]) -> dict[bytes, int] | None:
    """The versions that a call wrote; None if it took no effect, and so proves nothing."""
    made = {key: places.get(key, {}).get(token) for key, token in call.appends.items()}
    there = {key: version for key, version in made.items() if version is not None}
    if there and len(there) < len(made):
        raise NotSerializable(f"{call.name} is torn: of {sorted(made)} only {sorted(there)} is there")
    if call.outcome is Outcome.NOT_DONE:
        if there:
            raise NotSerializable(f"{call.name} was reported as not done, but took effect")
        return None
    if call.outcome is Outcome.DONE and len(there) < len(made):
        raise NotSerializable(f"{call.name} was reported as done, but took no effect")
    return None if call.outcome is Outcome.UNKNOWN and not there else there


def _writers(transactions: Sequence[Call]) -> dict[bytes, list[int]]:
    """Return the call that wrote each version, by key and version. Version 0 has no writer. Raises
    NotSerializable.
    """
    made: dict[bytes, dict[int, int]] = defaultdict(dict)
    for number, call in enumerate(transactions):
        for key, version in call.writes.items():
            if made[key].setdefault(version, number) != number:
                other = transactions[made[key][version]].name
                raise NotSerializable(f"{call.name} and {other} both wrote version {version} of {key!r}")
    for key, versions in made.items():
        if versions.keys() != set(range(1, len(versions) + 1)):
            raise NotSerializable(f"nobody wrote some of the versions of {key!r} below {max(versions)}")
    return {
        key: [-1, *(versions[version] for version in range(1, len(versions) + 1))]
        for key, versions in made.items()
    }


def _add(edges: list[dict[int, str]], before: int, after: int, reason: str) -> None:
    if before != after:
        edges[before].setdefault(after, reason)


def _add_time(edges: list[dict[int, str]], transactions: Sequence[Call]) -> None:
    """If a call and a return have the same time, the call counts as earlier, because the two may have
    overlapped.
    """
    count, last = len(transactions), -1
    events = [(call.called, 0, number) for number, call in enumerate(transactions)]
    events += [(call.returned, 1, number) for number, call in enumerate(transactions) if call.returned != inf]
    for _, is_return, number in sorted(events):
        if is_return:
            edges[number][count + number] = "time"
            if last >= 0:
                edges[last][count + number] = "time"
            last = count + number
        elif last >= 0:
            edges[last][number] = "time"


def _check_acyclic(edges: list[dict[int, str]], transactions: Sequence[Call]) -> None:
    """Kahn's algorithm: calls that it cannot remove lie on a cycle, or behind one."""
    waits = [0] * len(edges)
    for after in edges:
        for number in after:
            waits[number] += 1
    free = [number for number, count in enumerate(waits) if not count]
    left = len(edges)
    while free:
        left -= 1
        for number in edges[free.pop()]:
            waits[number] -= 1
            if not waits[number]:
                free.append(number)
    if left:
        raise NotSerializable(_describe_cycle(edges, waits, transactions))


def _describe_cycle(edges: list[dict[int, str]], waits: Sequence[int], transactions: Sequence[Call]) -> str:
    before: dict[int, int] = {}  # This maps each remaining node to one of its remaining predecessors.
    for number, after in enumerate(edges):
        if waits[number]:
            before.update((other, number) for other in after if waits[other])
    at, path = next(iter(before)), list[int]()
    while at not in path:
        path.append(at)
        at = before[at]
    cycle = [*reversed(path[path.index(at) :])]
    lines = []
    for number, following in zip(cycle, [*cycle[1:], cycle[0]], strict=True):
        if number < len(transactions):
            call = transactions[number]
            took = f"{call.called:.4f} – {call.returned:.4f}"
            lines.append(f"  {call.name} ({took}) read {dict(call.reads)}, wrote {dict(call.writes)}")
            lines.append(f"    before, by {edges[number][following]}:")
    return "a cycle, so no order explains the answers of\n" + "\n".join(lines)
