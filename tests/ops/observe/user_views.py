"""What the web page shows to a user with prefixes."""

from shardkv.wire.util.steps import run_at_once
from shardkv_ops.observe.live.document import filter_steps


def filter_for_user(overview, loads, visibility):
    return run_at_once(filter_steps(overview, loads, visibility))
