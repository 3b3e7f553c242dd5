"""The problems that the controllers report for a node. Pure.

A problem is a text for people, with a kind for programs. A `NodeStatus` has the texts in `problems`, and the
kinds in a list of the same length.
"""

from typing import Self

from shardkv.shardctrler import nodes_pb2 as pb

NodeProblemKind = pb.NodeStatus.ProblemKind


class NodeProblem(str):
    """A text with its kind. It is a `str`, so code that only shows it can treat it as one."""

    kind: NodeProblemKind

    def __new__(cls, text: str, kind: NodeProblemKind = pb.NodeStatus.OTHER) -> Self:
        problem = super().__new__(cls, text)
        problem.kind = kind
        return problem


def problems_of(status: pb.NodeStatus) -> list[NodeProblem]:
    """The problems of a node, each with its kind."""
    return list(map(NodeProblem, status.problems, status.problem_kinds))
