"""Redaction of status information between tenants: a user sees how busy and how large the data of others is,
but neither their keys nor exact counts.

Every user sees the shard map and the state of all processes. A user with prefixes sees keys, and the exact
sizes of shards, only within these prefixes. All other figures are rounded, and all other keys are hidden. Shard
boundaries are visible to all, because clients need them for routing.

The process that receives a call replaces the payload of `kv.status`, `ctl.status` and `ctl.heat` with
the user's prefixes (`KeyVisibility.pack`), whatever the client has sent. The web page makes its calls as a
process of the cluster, and redacts the replies for its users in the same way.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import prefixes_cover
from shardkv.shardctrler.shard_map import quote_key
from shardkv.wire.kv.frames import after_prefix
from shardkv.wire.status import BalancerChange, BalancerStatus, ShardStatus, Undecided
from shardkv.wire.util.bounded_json import parse_json

# The calls whose replies depend on what the caller may see.
REDACTED_CALLS = frozenset(("kv.status", "ctl.status", "ctl.heat"))
WITH_THROTTLING = b"with throttling"  # The packed form of `KeyVisibility.sees_throttling`.
COUNTER_GRANULARITY = 100  # Counters are rounded down to a multiple of this, so that rates stay about right.
# Matches a key as `quote_key` formats it.
QUOTED_KEY = re.compile(r"""(?<!\w)(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")(?:… \(\d+ bytes\))?""")


@dataclass(frozen=True, slots=True)
class KeyVisibility:
    """The key prefixes that a user may see. Without prefixes, everything is visible."""

    prefixes: tuple[bytes, ...] = ()
    sees_throttling: bool = False  # Only admins, who have no prefixes, see whom the quotas throttle.

    def pack(self) -> bytes:
        if self.sees_throttling:
            return WITH_THROTTLING
        return json.dumps([prefix.hex() for prefix in self.prefixes]).encode() if self.prefixes else b""

    @classmethod
    def unpack(cls, payload: bytes) -> KeyVisibility:
        """Parse the output of `pack`. Raises ValueError."""
        if not payload:
            return cls()
        if payload == WITH_THROTTLING:
            return cls(sees_throttling=True)
        prefixes = parse_json(payload)
        if not isinstance(prefixes, list):
            raise ValueError("the prefixes of a caller are not a list")
        return cls(tuple(bytes.fromhex(str(prefix)) for prefix in prefixes))

    def redact_balancer(self, status: BalancerStatus) -> BalancerStatus:
        return status | BalancerStatus(
            done=[done | BalancerChange(reason=self.redact(done.reason)) for done in status.done],
            would=self.redact(status.would),
            notes=list(map(self.redact, status.notes)),
        )

    def redact_undecided(self, status: Undecided) -> Undecided:
        hidden = self.prefixes and status and not status.key.encode().startswith(self.prefixes)
        return status | Undecided(key="(of another user)") if hidden else status

    def redact(self, text: str) -> str:
        """Replace the quoted keys in a message that the user may not see."""
        if not self.prefixes:
            return text
        # The prefixes are compared as they are written in a message, but without the quotes.
        stems = tuple(quote_key(prefix)[1:-1] for prefix in self.prefixes)

        def redact_key(match: re.Match[str]) -> str:
            quoted = match[0]
            return quoted if quoted[1:].startswith(stems) else "a key"

        return QUOTED_KEY.sub(redact_key, text)

    def redact_retention(self, rule: pb.Retention) -> None:
        """Narrow a retention rule to the keys that the user may see, in place. Its limits stay."""
        if not self.prefixes or not rule.prefixes:
            return
        retained = tuple(rule.prefixes)
        within_own = {prefix for prefix in retained if prefix.startswith(self.prefixes)}
        wholly_retained = {prefix for prefix in self.prefixes if prefix.startswith(retained)}
        rule.prefixes[:] = sorted(within_own | wholly_retained)

    def round_counter(self, total: int) -> int:
        """Round a count of operations that includes those of other users."""
        return total // COUNTER_GRANULARITY * COUNTER_GRANULARITY if self.prefixes else total

    def sees_range(self, start: bytes, end: bytes) -> bool:
        return not self.prefixes or prefixes_cover(self.prefixes, start, end)

    def redact_shard(self, start: bytes, end: bytes, status: ShardStatus) -> ShardStatus:
        """The status of a shard, rounded unless the prefixes cover all of its keys."""
        if self.sees_range(start, end):
            return status
        if status.has_size:
            status |= ShardStatus(keys=round_up(status.keys), bytes=round_up(status.bytes))
        reads, writes = self.round_counter(status.reads), self.round_counter(status.writes)
        return status | ShardStatus(reads=reads, writes=writes)

    def redact_heat(
        self, starts: Sequence[bytes], works: Sequence[Sequence[float]], public: Sequence[bytes]
    ) -> tuple[list[bytes], list[list[float]]]:
        """Redact a heat map (`HeatMap.grid`): a row whose start the user may not see joins the one below it.

        `public` has the starts that are boundaries of shards.
        """
        known = {b"", *public, *map(after_prefix, self.prefixes)}
        prefixes = self.prefixes or (b"",)
        kept = [at for at, start in enumerate(starts) if start in known or start.startswith(prefixes)]
        spans = list(pairwise([*kept, len(starts)]))
        return [starts[at] for at in kept], [[sum(column[at:end]) for at, end in spans] for column in works]


ALL_KEYS = KeyVisibility()


def round_up(number: int) -> int:
    """Round up to one significant digit, and at least to a multiple of 10. 0 stays 0."""
    unit = max(10, 10 ** (len(str(number)) - 1))
    return (number + unit - 1) // unit * unit
