"""Precomputation of a change that may move thousands of shards, such as a join of many groups. Pure.

A log entry is applied in one step. So the costly work on its moves is done before, in small steps and on a copy
of the map. This is only a cache: an entry has the same effect without it.
"""

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import encode_change
from shardkv.shardctrler.shard_map import Change, Config
from shardkv.wire.util.steps import Steps, map_batches


class PreparedChange(NamedTuple):
    """A change, its form in the history, and the configuration that it produces."""

    change: Change
    message: pb.Change
    config: Config


def as_stored(config: Config, change: Change) -> Change:
    """A group learns only the changes from its join on, so a stored join repeats the retention rule."""
    return replace(change, retention=config.retention) if change.joined else change


def prepare_change(config: Config, change: Change) -> Steps[PreparedChange]:
    """`config` is read only in the first step."""
    after = config.copy()
    yield
    message = yield from encode_change(as_stored(after, change))
    yield from map_batches(partial(after.apply_moves, num=change.num), change.moves)
    after.apply(replace(change, moves=()))
    return PreparedChange(change, message, after)
