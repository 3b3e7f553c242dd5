"""A durable record of corruption in a replica's state machine, kept in its data directory for the next start.

The file is named `damaged`. It holds JSON in the format of `wire/util/checked_file.py`: how often corruption
was found and repaired, and the latest `CorruptionEvent`s.

If the newest event is not repaired yet, the next start quarantines the corrupt files and begins with an empty
state machine (`repair.py`). Older events are kept for operators, and `shardkv admin damage` shows them.
"""

import json
from dataclasses import asdict, dataclass, field, replace

from shardkv.raft.disk import unreadable_as_corruption
from shardkv.raft.errors import CorruptState
from shardkv.raft.interfaces import Directory
from shardkv.raft.protocol.messages import NodeId
from shardkv.wire.status import Damage, DamageEvent
from shardkv.wire.util import backoff
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.checked_file import pack_file, unpack_file

CORRUPTION_FILE = "damaged"
MAGIC = b"SKVDAMGD"
FORMAT_VERSION = 1
MAX_EVENTS = 16  # This many events are kept.
SUSPECT_DISK_EVENTS = 3  # After this many events within `SUSPECT_DISK_WINDOW_MS`, the disk itself is suspect.
SUSPECT_DISK_WINDOW_MS = 60 * 60 * 1000
BACKOFF_SECONDS = (10.0, 300.0)  # The first and the longest delay before a restart on a suspect disk.


@dataclass(frozen=True, slots=True)
class CorruptionEvent:
    """One file that failed its checksum. The field names are JSON keys on disk and in the status."""

    file: str
    why: str
    found_ms: int
    set_aside: bool = False  # The corrupt files are quarantined, so the current state is a fresh one.
    repaired_ms: int = 0
    # The leader that sent the snapshot, or 0 for our own log or an unknown source.
    repaired_from: NodeId = 0


@dataclass
class CorruptionHistory:
    """The corruption file's contents, created by `load`. A change is durable on return, or raises OSError."""

    directory: Directory
    history: list[CorruptionEvent] = field(default_factory=list)  # The oldest event comes first.
    found: int = 0
    repaired: int = 0

    @classmethod
    def load(cls, directory: Directory) -> CorruptionHistory:
        """Read the file. Raises CorruptState if it is corrupt, because the state may then be corrupt too."""
        loaded = cls(directory)
        if CORRUPTION_FILE in directory.names():
            with unreadable_as_corruption(CORRUPTION_FILE):
                packed = directory.read(CORRUPTION_FILE)
            try:
                fields = parse_json(unpack_file(MAGIC, FORMAT_VERSION, packed))
                loaded.history = [CorruptionEvent(**event) for event in fields["history"]]
                loaded.found = fields["found"]
                loaded.repaired = fields["repaired"]
            except (ValueError, KeyError, TypeError) as error:
                raise CorruptState(CORRUPTION_FILE, str(error)) from None
        return loaded

    @property
    def unrepaired(self) -> CorruptionEvent | None:
        """The corruption that is not repaired yet, if any."""
        last = self.history[-1] if self.history else None
        return last if last is not None and not last.repaired_ms else None

    def count_recent(self, now_ms: int) -> int:
        """Count the recent events. Timestamps far in the future come from a wrong clock, and are ignored."""
        recent = [event for event in self.history if abs(now_ms - event.found_ms) < SUSPECT_DISK_WINDOW_MS]
        return len(recent)

    def backoff_seconds(self, now_ms: int) -> float:
        """Return the backoff before the next start, which grows with the number of recent events."""
        excess = self.count_recent(now_ms) - SUSPECT_DISK_EVENTS
        return 0.0 if excess < 0 else backoff.delay_after(excess, BACKOFF_SECONDS)

    def status(self, now_ms: int) -> Damage:
        """Return the history as it appears in the status and the metrics."""
        return Damage(
            now_ms=now_ms,
            found=self.found,
            repaired=self.repaired,
            suspect_disk=self.count_recent(now_ms) >= SUSPECT_DISK_EVENTS,
            history=[DamageEvent(**asdict(event)) for event in self.history],
        )

    async def record_found(self, error: CorruptState, now_ms: int) -> None:
        """Record corruption. From now on, no start uses the current state."""
        event = CorruptionEvent(error.file, error.reason, now_ms)
        self.history = [*self.history, event][-MAX_EVENTS:]
        self.found += 1
        await self._save()

    async def record_quarantined(self) -> None:
        self.history[-1] = replace(self.history[-1], set_aside=True)
        await self._save()

    async def record_repaired(self, now_ms: int, source: NodeId) -> None:
        """Record a repair from a snapshot of replica `source`, or from our own log if `source` is 0."""
        self.history = [
            event if event.repaired_ms else replace(event, repaired_ms=now_ms, repaired_from=source)
            for event in self.history
        ]
        self.repaired += 1
        await self._save()

    async def _save(self) -> None:
        fields = {"found": self.found, "repaired": self.repaired, "history": [asdict(d) for d in self.history]}
        contents = json.dumps(fields).encode()
        await self.directory.replace(CORRUPTION_FILE, pack_file(MAGIC, FORMAT_VERSION, contents))
