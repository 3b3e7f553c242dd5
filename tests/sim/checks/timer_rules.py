"""The invariants of a group's expiry timers."""

from shardkv import shardkv_pb2 as pb
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.timers import timer_of
from shardkv.wire.kv.features import Feature


def check_timers(machine: ShardMachine) -> None:
    """Every expiry entry has its timer, and a sweep is going to reach every other timer."""
    engine = machine.engine
    named = {timer_of(item[1:], entry) for item, entry in engine.scan(b"x", b"y")}
    timers = set(engine.keys(b"y", b"z"))
    assert named <= timers, f"keys have lost their timers: {named - timers}"
    if machine.level < Feature.TIMER_SWEEP.level:
        return
    sweep = pb.TimerSweep.FromString(engine.get(layout.TIMER_SWEEP) or b"")
    for timer in timers - named:
        _, key = layout.parse_timer_key(timer)
        is_in_range = sweep.low <= layout.expiry_key(key) < sweep.high
        is_ahead = sweep.repeats or timer >= sweep.cursor
        assert is_in_range and is_ahead, f"the stale timer {timer!r} is left behind"
