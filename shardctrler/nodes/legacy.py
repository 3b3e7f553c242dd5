"""Reads the texts of old controllers and replicas, which send no typed fields with them. Pure."""

import re

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.options import CONTROLLERS

_GROUP = re.compile(r"group (\d+)\b")
# The number of voters begins a reason to wait, and ends the line of a replica that is being added.
_VOTER_COUNT = re.compile(r"^[\w ]+ has only \d+ voters?, but |: [\w ]+ has only \d+ voters?$")
# These are the words of released controllers, so they stay as they are if today's texts are reworded.
_PROBLEM_PHRASES = {
    pb.NodeStatus.NO_REPLY_TO_CALLS: "does not reply to calls",
    pb.NodeStatus.NEW_DISK: "has a new disk, and its old one is neither dead nor decommissioned yet",
}
# The first sentence of a replica's error. A node may have truncated it.
_FAILURE = re.compile(r"(?P<file>wal-\S+\.log): (?P<reason>corrupt at byte \d+: .*?)(?=\. |$)")


def line_fields(text: str) -> tuple[list[int], pb.LineFields.Kind, str]:
    """The groups, the kind and the short text of a planner's line, for controllers up to 0.8."""
    gids = [int(number) for number in _GROUP.findall(text)]
    if "the controller group" in text:
        gids.append(CONTROLLERS)
    if text.startswith("adding "):
        kind = pb.LineFields.ADDING
    elif text.startswith("decommissioning "):
        kind = pb.LineFields.DECOMMISSIONING
    else:
        kind = pb.LineFields.OTHER
    return gids, kind, _VOTER_COUNT.sub("", text)


def problem_kind(text: str) -> pb.NodeStatus.ProblemKind:
    """The kind of a node's problem, for controllers up to 0.10."""
    return next((kind for kind, phrase in _PROBLEM_PHRASES.items() if phrase in text), pb.NodeStatus.OTHER)


def log_corruption(failure: str) -> pb.LogCorruption | None:
    """The corruption that a replica's last error describes, if any, for replicas and nodes up to 0.11."""
    found = _FAILURE.search(failure)
    return pb.LogCorruption(file=found["file"], reason=found["reason"]) if found else None
