"""The per-test coverage of the in-process suite: measures it, caches it, and chooses the tests for a mutant.

This module is also the pytest plugin that records the flags of `probes.py` after each test.
"""

import hashlib
import os
import pickle
import shutil
import sys
import time
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from scripts.mutate import probes, startup
from scripts.mutate.workspace import Source, is_source, running_pytest, store_code

PLAN_VARIABLE = "MUTATE_MEASUREMENT"  # The file with the pickled `_Measurement`.
# A test that does not trigger a mutant still catches it if a dropped clause has an effect. So a few are tried.
UNTRIGGERED_TESTS = 3
# A change to one of these files makes all records meaningless.
DEFINE_THE_FLAGS = [f"scripts/mutate/{name}.py" for name in ("mutants", "probes", "startup", "workspace")]


@dataclass(frozen=True, slots=True)
class Record:
    """What one test has run."""

    test: str  # Its node id.
    seconds: float
    flags: dict[str, bytes]  # The block of flags of each source file that it has run.

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


@dataclass
class Coverage:
    records: dict[str, Record] = field(default_factory=dict)
    digests: dict[str, bytes] = field(default_factory=dict)  # The Python files as the records saw them.
    # These are the test files and folders whose tests all have a record.
    complete: set[str] = field(default_factory=set)

    def forget_outdated(self, digests: dict[str, bytes]) -> None:
        """Drop each record whose test file has changed, or one of the source files that it has run."""
        changed = {path for path, _ in digests.items() ^ self.digests.items()}
        if not changed.isdisjoint(DEFINE_THE_FLAGS):
            self.records = {}
        self.records = {
            test: record
            for test, record in self.records.items()
            if record.file not in changed and changed.isdisjoint(record.flags)
        }
        self.digests = digests
        if changed:
            self.complete = set()


class FileCoverage:
    """The tests that run one source file."""

    def __init__(self, records: Iterable[Record], path: str) -> None:
        self._path = path
        self.records = [record for record in records if path in record.flags]
        # The best test to try is quick, and does things in this file that few other tests do. So each flag has
        # one point, which the tests that set it share.
        blocks = [record.flags[path] for record in self.records]
        shares = [1 / max(1, sum(column)) for column in zip(*blocks, strict=True)]
        points = {
            block: sum(share for share, flag in zip(shares, block, strict=True) if flag) for block in blocks
        }
        self.records.sort(key=lambda record: record.seconds / points[record.flags[path]])

    def tests_for(self, number: int) -> list[Record]:
        """The tests to try against a mutant, best first. There are none if no test reaches it."""
        triggering, others = [], []
        for record in self.records:
            block = record.flags[self._path]
            if block[probes.triggered_flag(number)]:
                triggering.append(record)
            elif block[probes.reached_flag(number)]:
                others.append(record)
        return triggering + others[:UNTRIGGERED_TESTS]


@dataclass(frozen=True)
class _Measurement:
    folder: Path
    blocks: dict[str, slice]  # The place of each source file's flags.
    known: frozenset[str]  # The tests that need not run again.


def up_to_date_records(copy: Path, paths: list[str], tests: list[str], jobs: int) -> list[Record]:
    """The records of the tests in the files and folders `tests`. Only those without a valid one run."""
    cache = copy.with_name("coverage.pickle")
    coverage = pickle.loads(cache.read_bytes()) if cache.exists() else Coverage()
    modules = [path for path in paths if path.endswith(".py")]
    coverage.forget_outdated({path: hashlib.sha256((copy / path).read_bytes()).digest() for path in modules})
    if not coverage.complete.issuperset(tests):
        print(f"Measuring the coverage. It is known for {len(coverage.records)} tests.", file=sys.stderr)
        code = copy.with_name("instrumented")
        sources = (Source(copy, path) for path in paths if is_source(path))
        blocks = _instrument(code, sources, coverage.digests)
        measurement = _Measurement(copy.with_name("measurement"), blocks, frozenset(coverage.records))
        for record in _measure(copy, measurement, code, tests, jobs):
            coverage.records[record.test] = record
        coverage.complete.update(tests)
        unfinished = cache.with_suffix(".new")
        unfinished.write_bytes(pickle.dumps(coverage))
        unfinished.replace(cache)
    records = [coverage.records[test] for test in sorted(coverage.records)]
    return [record for record in records if any(map(Path(record.file).is_relative_to, tests))]


def _instrument(folder: Path, sources: Iterable[Source], digests: dict[str, bytes]) -> dict[str, slice]:
    """Compile all sources with probes, unless the folder has them already. Return the places of their flags."""
    inputs = {path: digest for path, digest in digests.items() if not path.startswith("tests/")}
    index = folder / "index"
    earlier_inputs, blocks = pickle.loads(index.read_bytes()) if index.exists() else (None, {})
    if earlier_inputs == inputs:
        return blocks
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    blocks, offset = {}, 0
    for source in sources:
        blocks[source.path] = slice(offset, offset + probes.block_size(len(source.mutations)))
        for module, mutations in list(source.variants()):
            probes.instrument(module.tree, mutations, offset)
            store_code(folder, module)
        offset = blocks[source.path].stop
    index.write_bytes(pickle.dumps((inputs, blocks)))
    return blocks


def _measure(
    copy: Path, measurement: _Measurement, code: Path, tests: list[str], jobs: int
) -> Iterator[Record]:
    folder = measurement.folder
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    flag_count = max(block.stop for block in measurement.blocks.values())
    (folder / "flags").write_bytes(bytes(flag_count))  # Processes use these until their tests begin.
    (folder / "plan").write_bytes(pickle.dumps(measurement))
    variables = {
        PLAN_VARIABLE: str(folder / "plan"),
        startup.CODE_VARIABLE: str(code),
        startup.FLAGS_VARIABLE: str(folder / "flags"),
    }
    # A failure is no reason to stop. Probes slow a test down, and the trials check it without them.
    arguments = ["-p", __name__, "--tb=line", *tests]
    if jobs > 1:
        arguments += ["-n", str(jobs), "--dist", "worksteal"]
    with running_pytest(copy, arguments, variables, stdout=sys.stderr) as process:
        if process.wait() not in (0, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED):
            sys.exit("pytest could not run the tests: correct the error above")
    for path in folder.glob("records-*"):
        with path.open("rb") as file:
            while file.peek(1):
                yield pickle.load(file)


# ---- The pytest plugin


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Recorder(pickle.loads(Path(os.environ[PLAN_VARIABLE]).read_bytes())))


class _Recorder:
    def __init__(self, measurement: _Measurement) -> None:
        self._measurement = measurement
        self._records = measurement.folder / f"records-{os.getpid()}"
        own_flags = shutil.copy(measurement.folder / "flags", measurement.folder / f"flags-{os.getpid()}")
        self._flags = startup.open_flags(str(own_flags))

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid not in self._measurement.known]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._flags[:] = bytes(len(self._flags))
        began = time.monotonic()
        result = yield
        seconds = time.monotonic() - began
        blocks = {path: self._flags[place] for path, place in self._measurement.blocks.items()}
        ran = {path: block for path, block in blocks.items() if block[probes.RAN_FLAG]}
        with self._records.open("ab") as file:
            pickle.dump(Record(item.nodeid, seconds, ran), file)
        return result
