"""The lines in which the planner says what it is doing, and what it waits for. Pure.

A line is a text for people, with typed fields for programs. A `NodeList` has the texts in `doing` and `waits`,
and the fields in two lists of the same lengths.
"""

from collections.abc import Iterable, Sequence
from typing import Self

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.shard_map import Gid

LineKind = pb.LineFields.Kind


class PlannerLine(str):
    """A text with its typed fields. It is a `str`, so code that only shows it can treat it as one."""

    kind: LineKind
    gids: frozenset[Gid]  # The groups that it names. Without any, it concerns the whole cluster.
    short_text: str  # The text without "group 1 has only 2 voters", for a message that has that already.

    def __new__(
        cls, text: str, gids: Iterable[Gid] = (), kind: LineKind = pb.LineFields.OTHER, short_text: str = ""
    ) -> Self:
        line = super().__new__(cls, text)
        line.kind = kind
        line.gids = frozenset(gids)
        line.short_text = short_text or text
        return line


def add_lines(listed: pb.NodeList, doing: Sequence[PlannerLine], waits: Sequence[PlannerLine]) -> None:
    """Put the planner's lines into a reply."""
    listed.doing.extend(doing)
    listed.doing_fields.extend(map(_fields_of, doing))
    listed.waits.extend(waits)
    listed.wait_fields.extend(map(_fields_of, waits))


def doing_of(listed: pb.NodeList) -> list[PlannerLine]:
    """The changes in progress."""
    return _decode(listed.doing, listed.doing_fields)


def waits_of(listed: pb.NodeList) -> list[PlannerLine]:
    """What the planner cannot do now and why."""
    return _decode(listed.waits, listed.wait_fields)


def _fields_of(line: PlannerLine) -> pb.LineFields:
    short_text = "" if line.short_text == line else line.short_text
    return pb.LineFields(kind=line.kind, gids=sorted(line.gids), short_text=short_text)


def _decode(texts: Sequence[str], all_fields: Sequence[pb.LineFields]) -> list[PlannerLine]:
    return [
        PlannerLine(text, fields.gids, fields.kind, fields.short_text)
        for text, fields in zip(texts, all_fields, strict=False)
    ]
