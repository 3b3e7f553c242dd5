"""The breadth-first search, which finds the shortest trace to each violation."""

import gc
import time
import traceback
from collections import deque
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from unittest import mock

from shardkv.shardctrler.recovery import rebuild
from tests.ownership import traces
from tests.ownership.liveness import FALSE_ALARM, STUCK, ProgressGraph, ailment, vertex_of
from tests.ownership.memo import forget_all
from tests.ownership.moves import Moves, first_state, state_after
from tests.ownership.scopes import Scope
from tests.ownership.writes import Unsafe
from tests.sim.loop import logging_disabled

CRASH = "the code raises an exception"
SKIPPED_CONFIGS = 10  # A rebuild need only skip more configurations than a scope can have.
OPERATOR_BOUNDS = ("changes", "undos", "stops")  # A refusal or a reworded message can leave these unused.
MAX_STATES = 20_000_000  # So many fill about 10 GB.


@dataclass(frozen=True)
class Violation:
    property: str
    details: str
    trace: list[str]

    def __str__(self):
        return "\n".join([f"VIOLATION: {self.property}: {self.details}", *self.trace])


@dataclass
class Result:
    scope: Scope
    states: int = 0
    cpu_seconds: float = 0.0
    is_exhausted: bool = False
    violations: list[Violation] = field(default_factory=list)
    unreached: list[str] = field(default_factory=list)  # The bounds of the operator that no state has used up.

    @property
    def has_passed(self):
        return self.is_exhausted and not self.violations

    def __str__(self):
        extent = "exhausted" if self.is_exhausted else "NOT EXHAUSTED"
        verdict = "passed" if self.has_passed else "FAILED"
        summary = f"{verdict}: {self.states:,} states in {self.cpu_seconds:.0f} s of CPU, {extent}"
        return "\n\n".join([*map(str, self.violations), f"{summary}: python -m tests.ownership {self.scope}"])


def search(scope, max_violations=1, max_states=MAX_STATES, max_seconds=inf):
    """Explore a scope. Violations count as one if their traces have the same commands and faults."""
    with _surroundings():
        return Search(scope, max_violations).run(max_states, max_seconds)


@contextmanager
def _surroundings():
    thresholds = gc.get_threshold()
    gc.set_threshold(20_000, 10, 10**9)  # A full collection would visit millions of objects that all stay.
    try:
        with logging_disabled(), mock.patch.object(rebuild, "SKIPPED_CONFIGS", SKIPPED_CONFIGS):
            yield
    finally:
        forget_all()
        gc.set_threshold(*thresholds)


class Search:
    def __init__(self, scope, max_violations):
        self._result, self._max_violations = Result(scope), max_violations
        self._moves, self._progress = Moves(scope), ProgressGraph()
        first = first_state(scope)
        self._queue = deque([first])
        self._origins = {first: None}  # For each state, the state and the move that first led to it.
        self._outlines = set()

    def run(self, max_states, max_seconds):
        result, began = self._result, time.process_time()
        while self._queue and self._wants_more and result.states < max_states:
            if result.states % 1000 == 0 and time.process_time() - began > max_seconds:
                break
            self._expand(self._queue.popleft())
            result.states += 1
        result.is_exhausted = not self._queue
        result.unreached = [
            bound for bound in OPERATOR_BOUNDS if all(getattr(state.budget, bound) for state in self._origins)
        ]
        stuck = self._progress.stuck_vertices()
        for state in self._origins:
            if vertex_of(state) in stuck and self._wants_more:
                self._report(STUCK, ailment(state.cluster), state)
        result.cpu_seconds = time.process_time() - began
        return result

    @property
    def _wants_more(self):
        return len(self._result.violations) < self._max_violations

    def _expand(self, state):
        try:
            moves = list(self._moves.of(state))
            false_alarms = self._moves.false_alarms(state)
        except Exception:
            self._report(CRASH, traceback.format_exc(), state)
            return
        if false_alarms:
            self._report(FALSE_ALARM, false_alarms[0], state)
        self._progress.add(vertex_of(state), [move.cluster for move in moves if move.is_progress])
        for move in moves:
            try:
                following = state_after(state, move)
            except Unsafe as violated:
                self._report(*violated.args, state, move)
                continue
            if following.budget.advice < 0:
                self._report(STUCK, "there is always another command to run", state, move)
            elif following not in self._origins:
                self._origins[following] = state, move
                self._queue.append(following)

    def _report(self, property, details, state, last_move=None):
        moves, earlier = [last_move] if last_move else [], state
        while self._origins[earlier]:
            earlier, move = self._origins[earlier]
            moves.append(move)
        moves.reverse()
        outline = property, traces.outline(moves)
        if outline in self._outlines or not self._wants_more:
            return
        self._outlines.add(outline)
        trace = traces.describe_moves(moves) + traces.describe_cluster((last_move or state).cluster)
        if property == STUCK and not last_move:
            trace += traces.describe_advice(state.cluster)
        self._result.violations.append(Violation(property, details, trace))
