"""Hot reloading of TLS files, with a fallback to the last good version. Servers and clients both use it.

`tls.py` (servers) and `client_contexts.py` (clients) supply the functions that load and validate the files.
A *check* compares the files with the version in use, first by their *stamps* (metadata), and then by content:

    the same contents             keep what is loaded, and forget any earlier problem
    new and usable contents       use them, and call `on_reloaded`
    unreadable or unusable        keep what is loaded, and call `on_problem` if the reason is new
    changed again while loading   keep what is loaded, until the next check

A check of unchanged files costs one `stat` for each. It follows symbolic links anew, so it also notices that
Kubernetes has swapped a directory. Checks run on a daemon thread, because the file system may hang.

Several event loops may share a `Reloader`, and a forked child inherits it. It has no lock, because its state is
one immutable value. If a slow check replaces the result of a later one, the next check corrects that.
"""

import asyncio
import stat
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from shardkv.wire.security.tls_contexts import BadCertificate, Tls, paths_of, with_absolute_paths
from shardkv.wire.util.daemon_calls import DaemonCalls
from shardkv.wire.util.fork_guard import no_fork


@dataclass(frozen=True)
class ReloadOptions:
    """The intervals with which TLS files are reloaded."""

    # Two writes within this time may get the same timestamp. The contents of such young files are compared too.
    timestamp_resolution_seconds: float = 2.0
    # Unusable files are tried again after this time even if they are unchanged, because the cause may pass. A
    # certificate may not have been valid yet, or the process may have had no free file descriptor.
    retry_seconds: float = 1.0


OPTIONS = ReloadOptions()

_LABELS = {"cert": "certificate", "key": "key", "ca": "CA", "crl": "revocation list"}
# A PEM block lies between lines such as "-----BEGIN CERTIFICATE-----" and "-----END CERTIFICATE-----".
_BLOCK_BEGIN = b"-----BEGIN "
_BLOCK_END = b"-----END "
_DASHES = b"-----"


class _Stamp(NamedTuple):
    """The metadata that changes whenever a file is written or replaced. A missing file has the defaults."""

    is_special: bool = False  # Whether it is anything but a regular file.
    device: int = 0
    inode: int = 0
    size: int = 0
    modified_at: float = 0.0
    changed_at: float = 0.0  # Unlike `modified_at`, this cannot be set back.


@dataclass(frozen=True, slots=True)
class Snapshot:
    """One version of the files. Both mappings have the names of the fields of `Tls` as keys."""

    stamps: Mapping[str, _Stamp]
    contents: Mapping[str, bytes] = field(repr=False)
    age_seconds: float  # How long the files had been unchanged when they were read.


@dataclass(frozen=True, slots=True)
class _Failure:
    """The latest attempt to load the files, which has failed."""

    problem: str
    stamps: Mapping[str, _Stamp]
    retry_at: float  # A time of `time.monotonic`.


@dataclass(frozen=True, slots=True)
class _State[T]:
    """What is in use, and the version of the files from which it was loaded."""

    loaded: T
    snapshot: Snapshot | None  # None if a file is a pipe, which cannot be read again.
    failure: _Failure | None = None


class Reloader[T]:
    """Holds what was loaded from the last good version of some TLS files."""

    def __init__(
        self,
        tls: Tls,
        load: Callable[[], T],
        reload: Callable[[Snapshot, Snapshot], T],
        on_reloaded: Callable[[T], None],
        on_problem: Callable[[str], None],
        truncation_seconds: float = 0.0,
    ) -> None:
        """Load the files with `load`. Raises BadCertificate.

        `reload` loads and checks changed files on a thread, or raises BadCertificate. It gets the version in
        use and the new one. The other two callbacks run on the event loop: `on_reloaded` gets the value that
        has been replaced, and `on_problem` is called once for each new reason to keep it.

        A file that is cut between two PEM blocks looks like one whose last blocks were removed on purpose. Such
        a change is accepted only once it is `truncation_seconds` old.
        """
        self._paths = paths_of(with_absolute_paths(tls))
        self._reload = reload
        self._on_reloaded = on_reloaded
        self._on_problem = on_problem
        self._truncation_seconds = truncation_seconds
        self._checks = DaemonCalls[_State[T]]()  # Each event loop has at most one check in progress.
        self._is_forced = False  # See `force_next_check`.
        # The snapshot comes first, so that the next check notices a change during the load.
        snapshot: Snapshot | None
        try:
            snapshot = self._read()
        except BadCertificate:
            has_pipe = any(stamp.is_special for stamp in self._stamps().values())
            # An empty snapshot differs from any files, so the next check loads them again.
            snapshot = None if has_pipe else Snapshot(stamps={}, contents={}, age_seconds=0.0)
        with no_fork():
            self._state = _State(load(), snapshot)

    @property
    def loaded(self) -> T:
        return self._state.loaded

    @property
    def problem(self) -> str:
        """The reason why the files on disk are not in use, or ""."""
        failure = self._state.failure
        return "" if failure is None else failure.problem

    @property
    def certificate_in_use(self) -> bytes:
        """The content of the certificate file that was loaded. It is empty if one of the files is a pipe."""
        snapshot = self._state.snapshot
        return b"" if snapshot is None else snapshot.contents.get("cert", b"")

    def force_next_check(self) -> None:
        """Make the next check load the files even if they are unchanged, and report their problem again."""
        self._is_forced = True

    async def refresh(self, timeout: float | None = None) -> None:
        """Load the files if they have changed. After `timeout` seconds, that continues in the background."""
        check = self._checks.running()
        if check is None:
            is_forced, self._is_forced = self._is_forced, False
            check = self._checks.start(partial(self._check, self._state, is_forced))
            check.add_done_callback(partial(self._adopt, self._state, is_forced))
        await asyncio.wait([check], timeout=timeout)

    def _adopt(self, before: _State[T], is_forced: bool, check: asyncio.Future[_State[T]]) -> None:
        """Take over the result of a check that began with the state `before`, and report what has changed."""
        state = check.result()
        if state is before:
            return
        replaced = self.loaded
        known_problem = self.problem
        self._state = state
        if state.loaded is not replaced:
            self._on_reloaded(replaced)
        is_new_problem = self.problem != known_problem
        if self.problem and (is_new_problem or is_forced):
            self._on_problem(self.problem)

    # ---- On the thread

    def _check(self, state: _State[T], is_forced: bool) -> _State[T]:
        """Return the state that follows from the files as they are now."""
        in_use = state.snapshot
        stamps = self._stamps()
        if in_use is None:
            return state
        if not is_forced and not _may_have_changed(in_use, state.failure, stamps):
            return state
        try:
            found = self._read()
            if not is_forced and found.contents == in_use.contents:
                return _State(state.loaded, found)  # Only the stamps are new, and any failure is over.
            self._check_complete(in_use, found)
            with no_fork():
                loaded = self._reload(in_use, found)
            if self._read().contents != found.contents:
                # OpenSSL has read the files itself, so it may have loaded other contents than were checked.
                return state
        except BadCertificate as error:
            problem = str(error)
        except Exception as error:  # Whatever has failed, the operator must learn that the renewal has.
            problem = f"checking them has failed unexpectedly: {error}"
        else:
            return _State(loaded, found)
        failure = _Failure(problem, stamps, time.monotonic() + OPTIONS.retry_seconds)
        return replace(state, failure=failure)

    def _stamps(self) -> dict[str, _Stamp]:
        return {name: _stamp_of(path) for name, path in self._paths.items()}

    def _read(self) -> Snapshot:
        """Read all files. Raises BadCertificate."""
        now = time.time()
        stamps = self._stamps()
        contents = {}
        for name, path in self._paths.items():
            if stamps[name].is_special:  # Opening a pipe may block for ever.
                raise BadCertificate(f"{_LABELS[name]} {path}: it is not a regular file")
            try:
                contents[name] = path.read_bytes()
            except OSError as error:
                raise BadCertificate(f"{_LABELS[name]} {path}: {error.strerror or error}") from None
        # On Windows, `changed_at` is the time of the file's creation.
        written_at = max(max(stamp.changed_at, stamp.modified_at) for stamp in stamps.values())
        return Snapshot(stamps, contents, now - written_at)

    def _check_complete(self, in_use: Snapshot, found: Snapshot) -> None:
        """Raise BadCertificate if a file is half written. OpenSSL would load its complete blocks."""
        changed = [name for name, content in found.contents.items() if content != in_use.contents.get(name)]
        # A timestamp may be in the future, if a file server's clock is ahead.
        is_young = abs(found.age_seconds) < self._truncation_seconds
        for name in changed:
            file = f"{_LABELS[name]} {self._paths[name]}"
            content = found.contents[name]
            if _ends_inside_block(content):
                raise BadCertificate(f"{file}: it is incomplete, because it ends inside a PEM block")
            old_content = in_use.contents.get(name, b"")
            is_shortened = bool(content) and old_content.startswith(content)
            is_only_change = changed == [name]
            if is_young and is_shortened and is_only_change:
                raise BadCertificate(
                    f"{file}: it has lost its end, so it counts as half written until it has been unchanged "
                    f"for {self._truncation_seconds:g} s"
                )


def _stamp_of(path: Path) -> _Stamp:
    try:
        found = path.stat()
    except OSError:
        return _Stamp()
    is_special = not stat.S_ISREG(found.st_mode)
    return _Stamp(is_special, found.st_dev, found.st_ino, found.st_size, found.st_mtime, found.st_ctime)


def _may_have_changed(in_use: Snapshot, failure: _Failure | None, stamps: Mapping[str, _Stamp]) -> bool:
    """Whether reading the files may have another result than the last time."""
    if failure is not None:
        return stamps != failure.stamps or time.monotonic() >= failure.retry_at
    # If the files had only just been written when they were read, another write may have kept their stamps.
    were_young = in_use.age_seconds < OPTIONS.timestamp_resolution_seconds
    return stamps != in_use.stamps or were_young


def _ends_inside_block(content: bytes) -> bool:
    if content.count(_BLOCK_BEGIN) > content.count(_BLOCK_END):
        return True
    # The counts miss a file that ends in the middle of a BEGIN or END line.
    _, _, last_line = content.rpartition(b"\n")  # It is empty if the file ends with a line break.
    is_cut_begin = bool(last_line) and _BLOCK_BEGIN.startswith(last_line)
    is_cut_end = last_line.startswith(_BLOCK_END) and not last_line.rstrip().endswith(_DASHES)
    return is_cut_begin or is_cut_end
