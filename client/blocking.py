"""The former import path of `Batch` and `ShardClerk`, kept for existing programs."""

from shardkv.client._sync.clerk import *  # noqa: F403
from shardkv.client._sync.keys import *  # noqa: F403
