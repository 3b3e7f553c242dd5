"""Records when the cluster was last backed up and archived, for `status` and the alerts.

After a backup or a round of archiving, the command reports to every reachable controller (`report_backup`), and
each controller stores the latest reports in a file. They are not replicated by Raft, so readers take the most
recent one of all controllers. An archiver also announces its *periods*: how often each report is due.

A report has an age, which the controller advances with its monotonic clock. So no wrong wall clock can make a
backup look recent. Only the time for which a controller was down is measured with its wall clock.
"""

import asyncio
import json
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from shardkv.shardctrler.client import AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Code
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import CallResult, ReplicaCaller
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import BackupStatus, ReplicaStatus
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.files import replace_durably
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import MAX_TIME_MS

log = logging.getLogger("shardkv.observe.collecting.backup_times")

KINDS = ("backup", "archive")
KNOWS_LEVEL = "knows_level"
SUFFIXES = ("", "_age", "_period", "_period_age")
FIELDS = ("saved", KNOWS_LEVEL, *(kind + suffix for kind in KINDS for suffix in SUFFIXES))
UNFINISHED = "archive_unfinished"
# This timeout is short, because an unreachable controller must not delay the backup command.
REPORT_TIMEOUT_SECONDS = 2.0
FILE = "backed-up.json"
ANNOUNCE_SECONDS = 30.0  # An archiver repeats its periods at this interval, for controllers that missed them.
INHERIT_POLL_SECONDS = 0.5  # A new controller looks for its peers at this interval.
MAX_AHEAD_MS = 60_000  # A reported time that is further ahead of what its age implies is not exported.


@dataclass
class _Progress:
    """What a controller knows about one kind. The fields that end in `_at` are monotonic times."""

    time_ms: int = 0  # The latest Unix time that can be restored, as it was reported, or 0.
    done_at: float = 0.0  # This corresponds to `time_ms`. If that is 0, a report has been due since then.
    is_measured: bool = False  # Whether `done_at` is independent of this machine's wall clock.
    period_ms: int = 0  # This is 0 if no report is expected.
    announced_at: float | None = None


class BackupTimes:
    """The latest backup and archive times that were reported to one controller.

    A report is a JSON object with any of KIND (a Unix time), KIND_age and KIND_period, all in milliseconds. The
    file adds KIND_period_age, and the time at which it was `saved`. A file from before 0.9 has only KIND.

    The archive's time comes with `UNFINISHED`, a list of groups (`BackupStatus.unfinished_groups`). Its period
    comes with `KNOWS_LEVEL`, the newest feature level that the archiver can read.
    """

    def __init__(
        self,
        directory: Path,
        wall: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._path, self._wall, self._monotonic = directory / FILE, wall, monotonic
        self._progress = {kind: _Progress() for kind in KINDS}
        self._unfinished_groups: list[int] = []
        self._archiver_level, self._archiver_level_at = 0, monotonic()
        self._store_lock = asyncio.Lock()
        try:
            fields, self._unfinished_groups = _parse(self._path.read_bytes())
            self._load(fields)
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            log.warning("cannot read %s, so the next backup overwrites it: %s", self._path, error)

    @property
    def until_ms(self) -> dict[str, int]:
        """For each kind, the latest Unix time that can be restored, or 0."""
        times = {}
        for kind, progress in self._progress.items():
            implied_ms = max(0, self._wall_ms() - self._age_ms(progress.done_at))
            times[kind] = implied_ms if progress.time_ms > implied_ms + MAX_AHEAD_MS else progress.time_ms
        return times

    def status(self) -> dict[str, BackupStatus]:
        """The status of each kind that was ever reported or announced."""
        statuses = {}
        for kind, progress in self._progress.items():
            status = BackupStatus(has_succeeded=bool(progress.time_ms), age_ms=self._age_ms(progress.done_at))
            if progress.time_ms:
                status.until_ms = self.until_ms[kind]
                if kind == "archive" and self._unfinished_groups:
                    status.unfinished_groups = self._unfinished_groups
            if progress.announced_at is not None:
                status.period_ms = progress.period_ms
                status.period_age_ms = self._age_ms(progress.announced_at)
                if kind == "archive" and self._archiver_level:
                    status.knows_level = self._archiver_level
                    status.uptime_seconds = self._age_ms(self._archiver_level_at) // 1000
            if status.has_succeeded or progress.announced_at is not None:
                statuses[kind] = status
        return statuses

    async def record(self, payload: bytes) -> None:
        """Merge a report, and store the result. Raises ValueError."""
        report, unfinished_groups = _parse(payload)
        if report.get("archive"):
            self._unfinished_groups = unfinished_groups
        if "archive_period" in report and report.get(KNOWS_LEVEL, 0) != self._archiver_level:
            self._archiver_level, self._archiver_level_at = report.get(KNOWS_LEVEL, 0), self._monotonic()
        for kind in KINDS:
            if f"{kind}_period" in report:
                self._set_period(kind, report[f"{kind}_period"])
            if report.get(kind):
                self._advance(kind, report[kind], report.get(f"{kind}_age"))
        await self._save()

    async def inherit_archive(self, peers: Iterable[ReplicaStatus]) -> None:
        """Copy the newest record of the archive from other controllers, unless this one has its own."""
        records = [peer.backups["archive"] for peer in peers if "archive" in peer.backups]
        if not records or "archive" in self.status():
            return
        newest = min(records, key=lambda record: record.silent_ms)
        now = self._monotonic()
        progress = _Progress(newest.until_ms, done_at=now - newest.age_ms / 1000, period_ms=newest.period_ms)
        if newest.period_age_ms is not None:
            progress.announced_at = now - newest.period_age_ms / 1000
        self._progress["archive"] = progress
        self._unfinished_groups, self._archiver_level = newest.unfinished_groups, newest.knows_level
        await self._save()

    async def _save(self) -> None:
        async with self._store_lock:
            # The disk may hang, which must not block the controller.
            await asyncio.to_thread(self._store, self._encode())

    def _set_period(self, kind: str, period_ms: int) -> None:
        progress = self._progress[kind]
        if kind == "archive" and not period_ms:
            progress.time_ms = 0  # This ends the alert for a stopped archiver.
        # Only the first announcement starts the wait, or an archiver that keeps restarting would never be late.
        if not progress.time_ms and not progress.period_ms:
            progress.done_at = self._monotonic()
        progress.period_ms, progress.announced_at = period_ms, self._monotonic()

    def _advance(self, kind: str, time_ms: int, age_ms: int | None) -> None:
        """Adopt a reported time if it is newer. Without an age, only the wall clock can tell that."""
        progress = self._progress[kind]
        is_measured = age_ms is not None
        if time_ms == progress.time_ms and progress.is_measured:
            return  # A schedule repeats its report, with too low an age if the groups' clocks were set back.
        if age_ms is None:
            age_ms = max(0, self._wall_ms() - time_ms)
            is_newer = time_ms > self.until_ms[kind]
        else:
            is_newer = age_ms <= self._age_ms(progress.done_at)
        if is_newer or not progress.time_ms:
            progress.time_ms, progress.is_measured = time_ms, is_measured
            progress.done_at = self._monotonic() - age_ms / 1000

    def _wall_ms(self) -> int:
        return round(self._wall() * 1000)

    def _age_ms(self, at: float) -> int:
        return round((self._monotonic() - at) * 1000)

    def _load(self, fields: dict[str, int]) -> None:
        downtime_ms = max(0, self._wall_ms() - fields.get("saved", 0))
        saved_at = self._monotonic() - downtime_ms / 1000
        self._archiver_level = fields.get(KNOWS_LEVEL, 0)
        for kind, progress in self._progress.items():
            self._advance(kind, fields.get(kind, 0), None)
            if f"{kind}_age" in fields:
                progress.done_at = saved_at - fields[f"{kind}_age"] / 1000
            if f"{kind}_period_age" in fields:
                progress.period_ms = fields.get(f"{kind}_period", 0)
                progress.announced_at = saved_at - fields[f"{kind}_period_age"] / 1000

    def _encode(self) -> bytes:
        fields = {"saved": self._wall_ms(), KNOWS_LEVEL: self._archiver_level, **self.until_ms}
        for kind, status in self.status().items():
            fields[f"{kind}_age"] = status.age_ms
            if status.period_age_ms is not None:
                fields |= {f"{kind}_period": status.period_ms, f"{kind}_period_age": status.period_age_ms}
        return json.dumps({**fields, UNFINISHED: self._unfinished_groups}).encode()

    def _store(self, data: bytes) -> None:
        try:
            replace_durably(self._path, data)
        except OSError as error:
            log.warning("%s cannot be written: %s", self._path, error)


def _parse(data: bytes) -> tuple[dict[str, int], list[int]]:
    """The known times of a report or of the file, and its unfinished groups. Raises ValueError."""
    document = parse_json(data)
    if isinstance(document, dict):
        fields = {name: document[name] for name in FIELDS if name in document}
        gids = document.get(UNFINISHED, [])
        are_times = all(isinstance(value, int) and 0 <= value <= MAX_TIME_MS for value in fields.values())
        are_gids = isinstance(gids, list) and all(type(gid) is int and gid > 0 for gid in gids)
        if are_times and are_gids:
            return fields, gids
    raise ValueError("malformed report of backup times")


async def inherit_from_peers(times: BackupTimes, dialer: Dialer, peers: Callable[[], Iterable[str]]) -> None:
    """Give a new controller the others' record of the archive, as soon as it knows and reaches any of them.

    Otherwise it would know of no archiver while that is down, and as the leader delete groups with unread logs.
    """
    while "archive" not in times.status():
        replies = await asyncio.gather(*(fetch_status(dialer, address, "ctl.status") for address in peers()))
        statuses = [status for status in replies if status is not None]
        if statuses:
            await times.inherit_archive(statuses)
            return
        await asyncio.sleep(INHERIT_POLL_SECONDS)


async def report_backup(
    dialer: Dialer,
    controllers: Sequence[str],
    kind: str,
    until_ms: int,
    age: float = 0.0,
    unfinished_groups: Collection[int] = (),
) -> None:
    """Report that a backup, or the archive, is complete up to `until_ms`, which was `age` seconds ago."""
    report: dict[str, object] = {kind: until_ms, f"{kind}_age": max(0, round(age * 1000))}
    if unfinished_groups:
        report[UNFINISHED] = sorted(unfinished_groups)
    await _send(dialer, controllers, report)


async def announce_periods(dialer: Dialer, controllers: Sequence[str], periods: Mapping[str, float]) -> None:
    """Announce the seconds between two reports of each kind, or 0 if none will come."""
    report = {f"{kind}_period": math.ceil(period * 1000) for kind, period in periods.items()}
    await _send(dialer, controllers, report | {KNOWS_LEVEL: LEVEL})


@asynccontextmanager
async def announcing_periods(
    dialer: Dialer, controller: ControllerClient, periods: Mapping[str, float]
) -> AsyncIterator[None]:
    """Keep announcing an archiver's periods for as long as the block runs."""

    async def announce() -> None:
        while True:
            await announce_periods(dialer, controller.addresses, periods)
            await asyncio.sleep(ANNOUNCE_SECONDS)

    announcing = asyncio.create_task(announce())
    try:
        yield
    finally:
        await cancel_and_wait(announcing)


async def forget_archiver(dialer: Dialer, controller: ControllerClient, timeout: float) -> None:
    """Announce that no more reports will come. Raises AccessDenied, ControllerUnavailable."""
    report = {f"{kind}_period": 0 for kind in KINDS}
    await controller.changes(0, 0.0, timeout, limit=1)  # This replaces nodes' addresses with the controllers'.
    results = await _send(dialer, controller.addresses, report)
    results_by_code = {result.code: result for result in results}
    if Code.DENIED in results_by_code:
        raise AccessDenied(results_by_code[Code.DENIED].text)
    if Code.OK not in results_by_code:
        raise ControllerUnavailable("no controller has accepted the change: repeat the command")


async def _send(dialer: Dialer, controllers: Sequence[str], report: Mapping[str, object]) -> list[CallResult]:
    """Send a report to every reachable controller, and return the result of each call."""
    payload = json.dumps(report).encode()
    caller = ReplicaCaller(dialer)

    async def call(address: str) -> CallResult:
        result = await caller.call(
            address, "ctl.backed_up", payload, REPORT_TIMEOUT_SECONDS, replicas=controllers
        )
        if result.error is not None:
            log.debug("cannot reach %s to report %s: %s", address, report, result.error)
        return result

    return await asyncio.gather(*map(call, controllers))
