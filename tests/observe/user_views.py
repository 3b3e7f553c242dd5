"""What the web page shows to a user with prefixes."""

from shardkv.web.document import filter_steps
from shardkv.wire.util.steps import run_at_once


def filter_for_user(overview, loads, visibility):
    return run_at_once(filter_steps(overview, loads, visibility))
