"""The dates that people see in the history of the map.

The replicated clock (`raft/protocol/clock.py`) stands still while all controllers are down, and then catches up
by only 1% of the elapsed time. That suits sessions and cooldowns, but people compare dates with their own
clocks, and choose restore times by them. So the state also records the leader's wall time, which is in the
stamp of each entry.

Earlier entries must keep their effect, so this applies only to requests with `dated_by_wall_clock`.
"""

from collections.abc import Sequence

from shardkv.raft import Index
from shardkv.shardctrler import shardctrler_pb2 as pb

_DATED_BY_WALL_CLOCK = pb.AdminRequest(dated_by_wall_clock=True).SerializeToString()


class DatingEncoder:
    """A `raft.replica.CommandEncoder` that sets `dated_by_wall_clock` in every request."""

    def encode(self, head: bytes, command: bytes) -> Sequence[bytes]:
        return head, command, _DATED_BY_WALL_CLOCK  # Protobuf merges concatenated messages.

    def proposed(self, index: Index | None) -> None:
        """Does nothing, because this encoder has no state."""


def present_date(change: pb.Change | pb.ChangeOutline, for_people: bool) -> None:
    """Prepare a stored change for a reply. Only people get a date, which is in `at_ms`."""
    change.at_ms = (change.wall_ms or change.at_ms) if for_people else 0
    change.ClearField("wall_ms")
