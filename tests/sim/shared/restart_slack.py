"""Finds the writes whose TTL may be a second longer, because their leader had not yet replayed its log.

Such a leader does not know its group's feature level, so it cannot log the exact time.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from unittest import mock

from shardkv.server.expiry.ttl_clock import ElapsedTime
from tests.sim.loop import world_time
from tests.sim.shared.history import History

# guarantees.md: "A TTL that begins just after a leader's restart can be a second longer."
SLACK_SECONDS = 1.0


@contextmanager
def recording_early_proposals() -> Iterator[list[float]]:
    """Yield the times at which such leaders propose entries."""
    times, encode = [], ElapsedTime.encode

    def record(encoder: ElapsedTime, head: bytes, command: bytes) -> tuple[bytes, ...]:
        if encoder._replica.is_leader and encoder._machine.expiry.level == 0:
            times.append(world_time())
        return encode(encoder, head, command)

    with mock.patch.object(ElapsedTime, "encode", record):
        yield times


def allow_slack(history: History, early_proposals: Sequence[float]) -> None:
    """Mark each write with a TTL that may not have been applied yet at one of these times."""
    for call in history.calls:
        proposed_at = next((time for time in early_proposals if time >= call.began), None)
        if proposed_at is None:
            continue
        for write in call.operations:
            if write.ttl is None:
                continue
            # A cross-group transaction may be applied after its call has ended.
            is_unchanged = history.position_at(write.key, proposed_at) == history.position_at(
                write.key, call.began
            )
            if call.ended >= proposed_at or is_unchanged:
                write.slack = SLACK_SECONDS
