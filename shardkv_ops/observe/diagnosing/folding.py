"""Folds the repeated messages of a cluster with many groups, as Alertmanager groups its alerts.

One fault of a machine affects all of its replicas, so their messages have the same topic
(`symptoms/phrases.py`). People get one of them, with a count of the others. Messages with other causes, other
advice or other hosts have other topics, so none of those is hidden. JSON and the metrics have every message. In
a pipe, where a script may look for any group or address, only the replicas of a dead node are folded, and all
of them are named.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence

from shardkv.shardctrler.nodes.state import name_of
from shardkv.wire.util.text import format_ranges, plural
from shardkv_ops.observe.collecting.node_reports import node_of
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.node_advice import planner_text
from shardkv_ops.observe.symptoms.phrases import MAX_SIMILAR, topic_of
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind

MAX_UNFOLDED_GROUPS = 8  # A cluster with no more groups is shown in full.

_Naming = Callable[[Iterable[Problem]], str]  # This names the subjects of some problems.


def has_many_groups(overview: Overview) -> bool:
    return len(overview.groups) > MAX_UNFOLDED_GROUPS


def fold_lines(overview: Overview, lines: Sequence[str], is_piped: bool = False) -> list[str]:
    """Fold lines that need no action, such as notes."""
    if is_piped or not has_many_groups(overview):
        return list(lines)
    folded = []
    for similar in _by_topic(lines):
        if len(similar) <= MAX_SIMILAR:
            folded += similar
        else:
            folded.append(f"{similar[0]} (and {len(similar) - 1:,} similar)")
    return folded


def fold_problems(overview: Overview, problems: Sequence[Problem], is_piped: bool = False) -> list[Problem]:
    """Fold the result of `diagnosis.problems`."""
    if not has_many_groups(overview):
        return list(problems)
    if is_piped:
        return _fold_into_nodes(overview, problems, _name_replicas)
    folded = []
    for similar in _by_topic(_fold_into_nodes(overview, problems, _name_groups)):
        if len(similar) <= MAX_SIMILAR:
            folded += similar
            continue
        first, *others = similar
        groups = _name_groups(others)
        count = f"{len(others):,} similar problems" + (f" of {groups}" if groups else "")
        folded.append(Problem(first.kind, f"{first}. `shardkv status | less` lists {count}"))
    return folded


def _by_topic[Text: str](texts: Iterable[Text]) -> Iterable[list[Text]]:
    """Group the texts, in the order in which each topic first appears."""
    grouped: dict[Hashable, list[Text]] = {}
    for text in texts:
        grouped.setdefault(topic_of(text), []).append(text)
    return grouped.values()


def _fold_into_nodes(overview: Overview, problems: Sequence[Problem], name: _Naming) -> list[Problem]:
    """Make the silent replicas of a silent node a part of the problem of that node."""
    silent_replicas: dict[str, list[Problem]] = {
        problem.address: []
        for problem in problems
        if problem.kind is ProblemKind.NODE and problem.address and not overview.reports.get(problem.address)
    }
    remaining = []
    for problem in problems:
        node = node_of(overview.reports, problem.address) if problem.kind is ProblemKind.SILENT else ""
        if node in silent_replicas:
            silent_replicas[node].append(problem)
        else:
            remaining.append(problem)
    return [
        _with_replicas(overview, problem, silent_replicas.get(problem.address, []), name)
        for problem in remaining
    ]


def _with_replicas(overview: Overview, problem: Problem, replicas: Sequence[Problem], name: _Naming) -> Problem:
    if not replicas:
        return problem
    effect = f"{plural(len(replicas), 'replica does', 'replicas do')} not answer there ({name(replicas)})"
    # The planner treats the replicas of a node alike, so one group serves as the example.
    example = planner_text(overview, replicas[-1].gid or 0)
    return Problem(problem.kind, f"{problem}. {effect}. {example}", problem.address)


def _name_replicas(problems: Iterable[Problem]) -> str:
    return ", ".join(f"{name_of(problem.gid or 0)}: {problem.address}" for problem in problems)


def _name_groups(problems: Iterable[Problem]) -> str:
    gids = {problem.gid for problem in problems if problem.gid is not None}
    names = ["the controller group"] if 0 in gids else []
    gids.discard(0)
    if gids:
        names.append(f"{'group' if len(gids) == 1 else 'groups'} {format_ranges(gids)}")
    return " and ".join(names)
