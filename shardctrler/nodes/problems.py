"""The problems that the controllers report for a node. Pure.

A problem is a text for people, with a kind for programs. A `NodeStatus` has the texts in `problems`, where
released commands expect them, and the kinds in a list of the same length.

Controllers before 0.11 send only the texts. `_legacy_kind` is the only code that derives a kind from those.
"""

from __future__ import annotations

from typing import Self

from shardkv.shardctrler import nodes_pb2 as pb

NodeProblemKind = pb.NodeStatus.ProblemKind

# These are the words of released controllers, so they stay as they are if today's texts are reworded.
_LEGACY_PHRASES = {
    pb.NodeStatus.NO_REPLY_TO_CALLS: "does not reply to calls",
    pb.NodeStatus.NEW_DISK: "has a new disk, and its old one is neither dead nor decommissioned yet",
}


class NodeProblem(str):
    """A text with its kind. It is a `str`, so code that only shows it can treat it as one."""

    kind: NodeProblemKind

    def __new__(cls, text: str, kind: NodeProblemKind = pb.NodeStatus.OTHER) -> Self:
        problem = super().__new__(cls, text)
        problem.kind = kind
        return problem


def problems_of(status: pb.NodeStatus) -> list[NodeProblem]:
    """The problems of a node, from a reply of any release."""
    if len(status.problem_kinds) != len(status.problems):
        return [NodeProblem(text, _legacy_kind(text)) for text in status.problems]
    return list(map(NodeProblem, status.problems, status.problem_kinds))


def _legacy_kind(text: str) -> NodeProblemKind:
    return next((kind for kind, phrase in _LEGACY_PHRASES.items() if phrase in text), pb.NodeStatus.OTHER)
