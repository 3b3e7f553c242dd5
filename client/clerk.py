"""The former import path of `AsyncBatch` and `AsyncShardClerk`, kept for existing programs."""

from shardkv.client._async.clerk import *  # noqa: F403
from shardkv.client._async.keys import *  # noqa: F403
