"""The timers by which an idle replica acts, and the length of a run that outlasts them."""

from dataclasses import dataclass

from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.wire.sessions import DEFAULT_TTL_MS

MARGIN = 1.05


@dataclass(frozen=True)
class Timers:
    session_ttl_ms: int = DEFAULT_TTL_MS
    aging_seconds: float = AgingOptions().interval_seconds

    @property
    def run_seconds(self) -> float:
        """Log entries are dropped at the second check of their age."""
        return MARGIN * max(self.session_ttl_ms / 1000, 2 * self.aging_seconds)


DEFAULT_TIMERS = Timers()
# Replicas keep retrying a stalled move or an unreachable peer. A minute of that costs about a second of CPU.
SHORT_TIMERS = Timers(session_ttl_ms=200_000, aging_seconds=100.0)
