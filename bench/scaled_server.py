"""A server whose thresholds are scaled down, so that megabytes on one machine behave like gigabytes on many.

These values are not settings of the product, so `serve` replaces them before it runs the `shardkv` command.
"""

import runpy
from dataclasses import replace
from typing import Any
from unittest import mock

from shardkv.server.reports.load_reports import OPTIONS as REPORTS
from shardkv.shardctrler.balance.options import OPTIONS as BALANCER
from shardkv.state.shard_load import MIN_STRIDE
from shardkv.storage.database import RocksOptions, rocks_options
from shardkv.storage.ingest import TABLE_BYTES
from shardkv_ops.process.serving.group_process import GroupProcess

SCALE = 64
UNKNOWN_MACHINE = (0, 0, 0)


def scaled_rocks_options(options: RocksOptions, cache: Any) -> Any:
    """A group looks for the middle of a shard among the boundaries of its tables, so those shrink too."""
    scaled = rocks_options(replace(options, write_buffer_bytes=options.write_buffer_bytes // SCALE), cache)
    scaled.set_target_file_size_base(TABLE_BYTES // SCALE)
    return scaled


def serve() -> None:
    for name in "split_bytes", "max_merged_bytes", "min_size_difference_bytes", "min_load", "move_cooldown_ms":
        vars(BALANCER)[name] //= SCALE
    for name in "min_bytes_for_median", "max_unflushed_bytes", "tiny_bytes":
        vars(REPORTS)[name] //= SCALE
    with (
        mock.patch("shardkv.state.shard_load.MIN_STRIDE", MIN_STRIDE // SCALE),
        mock.patch("shardkv.storage.rocks.rocks_options", scaled_rocks_options),
        # The balancer does not spread a load over groups that share a machine without an idle processor.
        mock.patch.object(GroupProcess, "sample_cpu", return_value=UNKNOWN_MACHINE),
    ):
        runpy.run_module("shardkv", run_name="__main__")
