"""Describes a violation: the moves that lead to it, and the cluster at their end."""

import re

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state import commands
from shardkv.state.ownership import START
from tests.ownership.advice import advised_runs, status_of
from tests.ownership.controllers import Outcome
from tests.ownership.moves import name_of
from tests.ownership.process import CONTROLLERS, Change

# The entries that consist of a `pb.Step`.
STEPS = ("FREEZE", "THAW", "ABANDON", "GIVE_UP", "ENDED", "TAKE_BACK", "TAKE_BACK_UNFROZEN", "EMPTY", "RELEASE")
KINDS = {getattr(commands, name): name for name in (*STEPS, "REGISTERED", "COPY_SESSIONS", "HALT")}


def outline(moves):
    """The commands and faults among the moves, without their numbers and their order."""
    names = [
        move.label if isinstance(move.label, str) else move.label.run.task.name for move in moves if move.costs
    ]
    return tuple(sorted(re.sub(r"\d", "", name) for name in names))


def describe_moves(moves):
    return [f"{number:4}. {_describe(move.label)}" for number, move in enumerate(moves, 1)]


def _describe(label):
    if isinstance(label, str):
        return label
    run, events = label.run, label.run.events[: label.length]
    text = run.task.name if run.task.gid == CONTROLLERS else f"group {run.task.gid}, {run.task.name}"
    if run.is_resumed:
        text += ", gets its DELAYED reply"
    if run.silent:
        text += f", while {' and '.join(map(name_of, run.silent))} is SILENT"
    changes = [_describe_change(each, run.task.gid) for each in events if type(each) is Change]
    if changes := ", ".join(dict.fromkeys(filter(None, changes))):
        text += f": {changes}"
    if label.interruption == "tail":
        return f"{text}. But that leader is CUT OFF, and only its log has this last entry"
    if label.interruption == "last":
        return f"{text}. A follower is CUT OFF before it learns that this last entry is committed"
    if label.interruption == "delay":
        call = events[-1].point.call
        return f"{text}. The reply to `{call.method}` from {name_of(call.gid)} is DELAYED"
    if isinstance(run.result, Outcome):
        return "\n        | ".join([text, *run.result.lines])
    return text


def _describe_change(change, actor):
    state = change.state
    if state.gid == CONTROLLERS:
        operation = ctl.AdminRequest.FromString(change.entry).WhichOneof("op")
        return "claims its join" if operation == "claim" else f"configuration {state.machine.config.num}"
    if not change.entry:
        return _describe_gate(state)
    return _describe_entry(change.entry, state) + ("" if state.gid == actor else f" at group {state.gid}")


def _describe_entry(entry, state):
    kind, body = entry[0], entry[1:]
    if kind == commands.LEARN:
        return f"configuration {state.view.ownership.config_num}"
    if kind == commands.INSTALL:
        return "the final chunk" if pb.Install.FromString(body).final else "a partial copy"
    name = KINDS.get(kind, f"an entry of kind {kind}")
    if name in STEPS:
        step = pb.Step.FromString(body)
        return f"{name} {step.shard}@{step.epoch}"
    return name


def _describe_gate(state):
    if not state.memory:
        return "its recovery ends"
    return "" if state.view.is_closed else "its gate is open"


def describe_cluster(cluster):
    machine = cluster.controllers.machine
    shards = ", ".join(f"shard {shard.id} at group {shard.gid}" for shard in machine.config.in_order)
    doubt = "" if cluster.controllers.is_intact else " (in doubt)"
    lines = [
        f"  configuration {machine.config.num}{doubt} has groups {sorted(machine.config.groups)}: {shards}"
    ]
    for group in cluster.groups:
        ownership = group.view.ownership
        recovery = f", recovering and {'closed' if group.view.is_closed else 'open'}" if group.memory else ""
        held = "; ".join(map(_describe_descriptor, ownership.descriptors.values())) or "no shards"
        lines.append(f"  group {group.gid} (configuration {ownership.config_num}{recovery}): {held}")
    return lines


def _describe_descriptor(descriptor):
    parts = [f"{descriptor.shard}@{descriptor.epoch} {descriptor.state.name}"]
    if descriptor.peer:
        parts.append(f"peer {descriptor.peer.gid}, attempt {descriptor.attempt}")
    if descriptor.cursor != START:
        parts.append("partial copy")
    if descriptor.halted_for:
        parts.append(f"halted for {descriptor.halted_for}")
    parts += [f"then {each.event.name}@{each.epoch}" for each in descriptor.queue]
    return ", ".join(parts)


def describe_advice(cluster):
    lines = [f"  status: {problem}" for problem in status_of(cluster).lines]
    refused = [run for run in advised_runs(cluster) if isinstance(run.result, Outcome) and not run.changes]
    return lines + [f"  {run.task.name}: {' '.join(run.result.lines)}" for run in refused]
