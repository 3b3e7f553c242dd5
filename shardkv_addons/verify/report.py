"""What a run has found: its counts, outages and violations, as lines while it runs, and as a final verdict.

Memory and output are bounded. Beyond the limits below, events are only counted.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal

from shardkv.shardctrler.shard_map import quote_key
from shardkv.wire.util.key_text import escape_key, json_bytes
from shardkv.wire.util.text import format_ranges, format_time, plural
from shardkv_addons.verify.judge import Call, State, Violation

Verdict = Literal["passed", "violated", "none"]

MAX_VIOLATIONS = 100  # This many violations are printed and kept with their evidence.
MAX_EVENTS = 2000  # This many lines are printed for outages and for changes of the shard map.
OUTAGE_SECONDS = 1.0  # A group has an outage if a call has waited for this long. Shorter waits are latency.


@dataclass(slots=True)
class Counts:
    """Calls by their outcome. The writes are the acknowledged ones."""

    reads: int = 0
    puts: int = 0
    deletes: int = 0
    increments: int = 0
    transfers: int = 0
    unknown: int = 0
    failed: int = 0

    @property
    def writes(self) -> int:
        return self.puts + self.deletes + self.increments + self.transfers


class Report:
    def __init__(self, name: str, print_line: Callable[[str], None]) -> None:
        self.name = name
        self.seconds = 0.0  # How long the load has run.
        self.counts = Counts()
        self.violations = Counter[str]()  # By their kind.
        self.longest_outages: dict[int, float] = {}  # In seconds, for each group that has had keys of the run.
        self.groups: set[int] = set()  # Those of the newest shard map.
        self.checked_shards = 0
        self.left_out: dict[int, str] = {}  # The shards that have no keys of the run, each with the reason.
        self.obstacles: list[str] = []  # Why not everything was checked.
        self.may_have_left_keys = False
        self._print_line = print_line
        self._evidence: list[dict[str, Any]] = []
        self._outages_since: dict[int, float] = {}
        self._outages = 0
        self._events = 0

    @property
    def verdict(self) -> Verdict:
        if self.violations:
            return "violated"
        return "none" if self.obstacles else "passed"

    # ---- While the run goes on

    def announce(self, text: str) -> None:
        self._print_line(f"{_format_time(time.time())} {text}")

    def announce_event(self, text: str) -> None:
        self._events += 1
        if self._events <= MAX_EVENTS:
            self.announce(text)
        if self._events == MAX_EVENTS:
            self.announce("further outages are only counted, and changes of the shard map are not printed")

    def announce_progress(self) -> None:
        self.announce(f"after {self.seconds:,.0f} s: {self._describe_counts()}")

    def add_violation(self, violation: Violation, gids: list[int]) -> None:
        """`gids` has the group of each of its keys."""
        self.violations[violation.kind] += 1
        if len(self._evidence) == MAX_VIOLATIONS:
            return
        places = [
            f"key '{escape_key(key)}' in {name_group(gid)}"
            for key, gid in zip(violation.keys, gids, strict=True)
        ]
        expected = _format_state(violation.expected)
        calls = [_format_call(call) for call in violation.calls]
        self.announce(f"VIOLATION: {violation.kind}: {' and '.join(places)} should be {expected}")
        for call in calls:
            self._print_line(f"    {call}")
        self._evidence.append(
            {
                "time": _format_time(time.time()),
                "kind": str(violation.kind),
                "keys": [json_bytes(key) for key in violation.keys],
                "groups": gids,
                "expected": expected,
                "calls": calls,
            }
        )
        if len(self._evidence) == MAX_VIOLATIONS:
            self.announce("further violations are only counted")

    def update_outages(self, waiting_since: Mapping[int, float], now: float) -> None:
        """`waiting_since` has the groups with a call that has waited for `OUTAGE_SECONDS`, and its start."""
        for gid, since in waiting_since.items():
            if gid not in self._outages_since:
                self._outages_since[gid] = since
                self._outages += 1
                self.announce_event(
                    f"outage: calls to {name_group(gid)} have not succeeded for {now - since:.1f} s"
                )
        for gid, since in list(self._outages_since.items()):
            self.longest_outages[gid] = max(self.longest_outages.get(gid, 0.0), now - since)
            if gid not in waiting_since:
                del self._outages_since[gid]
                self.announce_event(f"the outage of {name_group(gid)} has ended after {now - since:.1f} s")

    def update_coverage(self, checked_shards: int, left_out: dict[int, str]) -> None:
        if (checked_shards, left_out) != (self.checked_shards, self.left_out):
            self.checked_shards, self.left_out = checked_shards, left_out
            self.announce_event(f"checking {self._describe_coverage()}")

    # ---- At its end

    def summary(self) -> Iterator[str]:
        counts = self.counts
        yield f"{self.seconds:,.0f} s on {self._describe_coverage()}"
        yield self._describe_counts()
        yield (
            f"acknowledged: {plural(counts.puts, 'put')}, {plural(counts.deletes, 'delete')}, "
            f"{plural(counts.increments, 'increment')}, {plural(counts.transfers, 'transfer')}"
        )
        for gid, seconds in sorted(self.longest_outages.items()):
            outage = f"longest outage {seconds:.1f} s" if seconds else "no outage"
            ending = ", and it has not recovered" if gid in self._outages_since else ""
            yield f"{name_group(gid)}: {outage}{ending}"
        for gid in sorted(self.groups - self.longest_outages.keys()):
            yield f"{name_group(gid)}: left out, because it has had no keys of this run"
        if self.verdict == "violated":
            yield from (f"not checked: {obstacle}" for obstacle in self.obstacles)
            kinds = ", ".join(f"{kind} ({count:,})" for kind, count in self.violations.most_common())
            yield f"FAILED: the cluster has violated its guarantees: {kinds}"
        elif self.verdict == "none":
            yield "NO VERDICT: no violation was found, but not everything could be checked"
        else:
            yield "PASSED: every reply was right, and every acknowledged write was read back"

    def as_json(self) -> dict[str, object]:
        return {
            "ok": self.verdict == "passed",
            "verdict": self.verdict,
            "name": self.name,
            "seconds": round(self.seconds, 1),
            "counts": asdict(self.counts) | {"outages": self._outages, "violations": self.violations.total()},
            "violations": self._evidence,
            "groups": [
                {"gid": gid, "longest_outage_seconds": round(seconds, 1), "is_down": gid in self._outages_since}
                for gid, seconds in sorted(self.longest_outages.items())
            ],
            "shards": self.checked_shards,
            "left_out": [{"shard": shard, "reason": reason} for shard, reason in sorted(self.left_out.items())],
            "not_checked": self.obstacles,
            "keys_left": self.may_have_left_keys,
        }

    def _describe_counts(self) -> str:
        counts = self.counts
        return (
            f"{plural(counts.writes, 'write')}, {plural(counts.reads, 'read')}, "
            f"{plural(counts.unknown, 'unknown outcome')}, {plural(counts.failed, 'failed call')}, "
            f"{plural(self._outages, 'outage')}, {plural(self.violations.total(), 'violation')}"
        )

    def _describe_coverage(self) -> str:
        clauses = [plural(self.checked_shards, "shard")]
        for reason in sorted(set(self.left_out.values())):
            shards = [shard for shard, its_reason in self.left_out.items() if its_reason == reason]
            clauses.append(f"left out: {name_shards(shards)} ({reason})")
        return "; ".join(clauses)


def name_group(gid: int) -> str:
    return f"group {gid}" if gid else "the shards without a group"


def name_shards(shards: list[int]) -> str:
    return f"{'shard' if len(shards) == 1 else 'shards'} {format_ranges(shards)}"


def _format_time(seconds: float) -> str:
    return format_time(int(seconds * 1000))


def _format_state(state: State) -> str:
    return " and ".join("absent" if value is None else quote_key(value) for value in state)


def _format_call(call: Call) -> str:
    result = call.result if isinstance(call.result, str) else _format_state(call.result)
    return f"{_format_time(call.time)} clerk {call.clerk + 1}: {call.request} -> {result}"
