"""A second public path of `Limits`, for programs that pass it to a clerk."""

from shardkv.wire.kv.frames import Limits

__all__ = ["Limits"]
