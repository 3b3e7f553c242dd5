"""Records when the cluster was last backed up, for the metrics on which alerts depend.

After a backup, the command reports its time to every reachable controller (`report_backup`), and each
controller stores the latest times in a file. The times are not replicated by Raft, so monitoring should take
the maximum over all controllers. Nothing else depends on them.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path

from shardkv.wire.calls import Dialer, Unreachable
from shardkv.wire.rpc.attempts import attempt
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.files import replace_durably
from shardkv.wire.util.loggers import logger_with_aliases

log = logger_with_aliases(__name__, "shardkv.observe.backed_up")

KINDS = ("backup", "archive")
MAX_TIME_MS = 253_402_300_799_999  # The largest valid time is the end of the year 9999.
# This timeout is short, because an unreachable controller must not delay the backup command.
REPORT_TIMEOUT_SECONDS = 2.0
FILE = "backed-up.json"


class BackupTimes:
    """The latest backup and archive times that were reported to one controller."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        # For each kind, this is the latest Unix time that can be restored.
        self.until_ms = dict.fromkeys(KINDS, 0)
        self._store_lock = asyncio.Lock()
        try:
            self._merge(self._path.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            log.warning("cannot read %s, so the next backup overwrites it: %s", self._path, error)

    async def record(self, payload: bytes) -> None:
        """Merge a report, and store the times if they have advanced. Raises ValueError."""
        before = self.until_ms
        self._merge(payload)
        if self.until_ms != before:
            async with self._store_lock:
                await asyncio.to_thread(self._store)  # The disk may hang, which must not block the controller.

    def _merge(self, payload: bytes) -> None:
        report = parse_json(payload)
        times = [report.get(kind, 0) for kind in KINDS] if isinstance(report, dict) else [None]
        if not all(isinstance(time_ms, int) and 0 <= time_ms <= MAX_TIME_MS for time_ms in times):
            raise ValueError("malformed report of backup times")
        self.until_ms = {kind: max(known, report.get(kind, 0)) for kind, known in self.until_ms.items()}

    def _store(self) -> None:
        try:
            replace_durably(self._path, json.dumps(self.until_ms).encode())
        except OSError as error:
            log.warning("%s cannot be written: %s", self._path, error)


async def report_backup(dialer: Dialer, controllers: Sequence[str], kind: str, until_ms: int) -> None:
    """Report to every reachable controller that a backup, or the archive, is complete up to `until_ms`."""
    payload = json.dumps({kind: until_ms}).encode()

    async def call(address: str) -> None:
        try:
            await attempt(
                dialer, address, "ctl.backed_up", payload, REPORT_TIMEOUT_SECONDS, replicas=controllers
            )
        except Unreachable as error:
            log.debug("cannot reach %s to report the %s: %s", address, kind, error)

    await asyncio.gather(*map(call, controllers))
