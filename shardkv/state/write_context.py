"""What plain writes and transactions share while a frame is applied: reply constants and the work budget.

A reply is empty (success without a value), or a status byte followed by an optional value.
"""

from typing import Protocol

from shardkv.state.ownership import ShardDescriptor
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.transactions import Body

# The work budget of one frame: bytes that it may write by appends and read in ranges. The clerk resends the
# operations that are left over. It is part of the format: replicas that counted differently would diverge.
FRAME_BYTES = 16 << 20

OK = b""  # The reply of most writes, as it is stored in the session entry.
OK_PREFIX = bytes([Status.OK])  # The prefix of a successful reply that carries a value.
BAD_OPERATION = bytes([Status.BAD_OPERATION])
NOT_FOUND = bytes([Status.NOT_FOUND])
CAS_FAILED = bytes([Status.CAS_FAILED])
VALUE_TOO_LARGE = bytes([Status.VALUE_TOO_LARGE])
WRONG_SHARD = bytes([Status.WRONG_SHARD])
NOT_ANSWERED = bytes([Status.NOT_ANSWERED])


class WriteContext(Protocol):
    """What a two-phase commit participant needs from the frame that is being applied."""

    max_value: int  # The leader's limit for the size of a value, in bytes.
    charged_bytes: int  # Bytes charged to the frame's work budget so far.

    def shards_of(self, body: Body) -> list[ShardDescriptor] | None:
        """The shards that a transaction touches, or None unless this group serves all of them."""

    def version_of(self, key: bytes) -> int:
        """The version of a key that this group serves."""
