"""Finds all orders of one key's calls in which the model gives their replies, and the key's recorded changes.

This is the search of Wing and Gong, with Lowe's memoization, as in `tests/check/linearizability.py`. It differs
in two ways. A write must produce the next recorded change, so calls with unknown outcomes cost little. And it
does not stop at the first order, because `checker.py` needs to know what holds in all of them.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache
from math import inf
from typing import NamedTuple

from tests.sim.shared import model
from tests.sim.shared.history import Call, Change
from tests.sim.shared.model import COUNTED, Between, Key, Operation

UNRECORDED = Change(2**64, b"", inf)  # It follows a key's last change, and matches no write.


class State(NamedTuple):
    position: int  # That of the last change so far. A transaction may have written the key again since.
    key: Key


class Node(NamedTuple):
    """The beginning of an order."""

    placed: int  # A bit for each call that has taken effect, or no longer can.
    state: State


class Placement(NamedTuple):
    """A call takes the key from one position to another. Without a call, the key expires."""

    call: Call | None
    before: int
    after: int
    count: int = 0  # What the key adds to the call's total.


class KeySearch:
    def __init__(
        self,
        operations: Mapping[Call, Sequence[Operation]],
        changes: Sequence[Change],
        required: Collection[Call],
        is_lock: bool = False,
    ) -> None:
        """Calls outside `required` may have had no effect. The changes of a lock need no explanation."""
        self._operations, self._is_lock = operations, is_lock
        self._changes = [*changes, UNRECORDED]
        self._calls = sorted(operations, key=lambda call: call.began)
        self._bits = {call: 1 << number for number, call in enumerate(self._calls)}
        self._required = sum(bit for call, bit in self._bits.items() if call in required)
        self._earlier = {call: sum(self._bits.get(each, 0) for each in call.after) for call in self._calls}
        self._effects = cache(self._effects_of)
        self._arrivals: dict[Node, list[tuple[Node, Placement]]] = {}

    def placements(self) -> dict[Call | None, list[Placement]] | None:
        """Each call's placements in the complete orders, or None if there is no such order."""
        self._explore()
        unvisited = [node for node in self._arrivals if self._is_complete(node)]
        if not unvisited:
            return None
        visited, found = set(unvisited), dict[Placement, None]()
        while unvisited:
            for node, placement in self._arrivals[unvisited.pop()]:
                found[placement] = None
                if node not in visited:
                    visited.add(node)
                    unvisited.append(node)
        by_call = defaultdict(list)
        for placement in found:
            by_call[placement.call].append(placement)
        return by_call

    def dead_end(self) -> tuple[State, list[Call]]:
        """The state after the longest order, and the calls that could be next in it."""
        node = max(self._arrivals, key=lambda node: (node.placed & self._required).bit_count() + node.state[0])
        return node.state, list(self._next_calls(node.placed))

    def placed_from(self, position: int) -> set[Call | None]:
        """The calls that leave the key at this position or a later one, in the beginning of any order."""
        placements = (placement for arrivals in self._arrivals.values() for _, placement in arrivals)
        return {placement.call for placement in placements if placement.after >= position}

    def _explore(self) -> None:
        first = Node(0, State(0, Key()))
        self._arrivals, unexplored = {first: []}, [first]
        while unexplored:
            node = unexplored.pop()
            for successor, placement in self._successors(node):
                if successor not in self._arrivals:
                    self._arrivals[successor] = []
                    unexplored.append(successor)
                self._arrivals[successor].append((node, placement))

    def _is_complete(self, node: Node) -> bool:
        has_all_changes = self._changes[node.state.position + 1] is UNRECORDED
        return has_all_changes and self._is_committed(node.state) and not self._required & ~node.placed

    def _is_committed(self, state: State) -> bool:
        return state.key.version == self._changes[state.position].version

    def _next_calls(self, placed: int) -> Iterator[Call]:
        """The remaining calls that need not follow another remaining one."""
        remaining, first_end = (1 << len(self._calls)) - 1 & ~placed, inf
        while remaining:
            bit = remaining & -remaining
            remaining ^= bit
            call = self._calls[bit.bit_length() - 1]
            if call.began > first_end:
                return
            first_end = min(first_end, call.ended)
            if not self._earlier[call] & self._required & ~placed:
                yield call

    def _successors(self, node: Node) -> Iterator[tuple[Node, Placement]]:
        position, key = node.state
        for call in self._next_calls(node.placed):
            placed = node.placed | self._bits[call] | self._earlier[call]
            for state, placement in self._effects(call, node.state):
                yield Node(placed, state), placement
        change = self._changes[position + 1]
        is_expiry = change.value is None and model.may_expire(key, change.time)
        if (is_expiry or self._is_lock) and self._is_committed(node.state) and change is not UNRECORDED:
            state = State(position + 1, Key(change.value, None, change.version))
            yield Node(node.placed, state), Placement(None, position, position + 1)

    def _effects_of(self, call: Call, before: State) -> list[tuple[State, Placement]]:
        """The states that the call can leave, if it gets its replies."""
        if not self._is_committed(before):
            return []
        if self._is_lock and self._changes[before.position + 1].time < call.began:
            return []  # No call has made that change, so only its time orders it.
        during = Between(call.began, call.ended)
        outcomes = [(before, 0)]
        for operation in self._operations[call]:
            previous, outcomes = dict.fromkeys(outcomes), []
            for (position, key), count in previous:
                result, key = model.apply(operation, key, during, self._changes[position + 1].version)
                if model.explains(result, operation.result):
                    count += operation.result is COUNTED and bool(result)
                    outcomes += [(state, count) for state in self._commits(State(position, key), operation)]
        is_optional = not self._bits[call] & self._required
        return [
            (state, Placement(call, before.position, state.position, count))
            for state, count in outcomes
            if self._is_committed(state) and not (is_optional and state == before)
        ]

    def _commits(self, state: State, operation: Operation) -> Iterator[State]:
        """A write may become the next change, or wait for the transaction's later writes to its key."""
        yield state
        position, key = state
        last, following = self._changes[position : position + 2]
        # guarantees.md: "A new TTL keeps the version, and the removal of a TTL is a write."
        # api.md: a change has "The new value, or None if the key is absent now", so it may have been before.
        is_written = not self._is_committed(state) or operation.kind in ("expire", "delete")
        if is_written and key.value == following.value and following is not UNRECORDED:
            yield State(position + 1, key._replace(version=following.version))
        if is_written and key.value is None and last.value is None:  # Nobody has seen that the key existed.
            yield State(position, key._replace(version=last.version))
