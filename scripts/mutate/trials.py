"""Runs tests against mutants, and decides which mutants are caught.

Starting pytest takes longer than most tests. So one pytest process, in which this module is a plugin, collects
the tests once. Each *trial* is a fork of it that swaps in the mutant's code, and runs tests until one fails.
"""

import gc
import json
import multiprocessing
import os
import pickle
import resource
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FunctionType

import pytest

from scripts.mutate import mutants, startup
from scripts.mutate.workspace import ROOT, Source, running_pytest, store_code
from tests.harness import nursery

PLAN_VARIABLE = "MUTATE_TRIALS"  # The file with the pickled `_Plan`.
MAX_MEMORY_BYTES = 4 << 30  # A mutant's endless loop may allocate memory.
# A test hangs if it takes this many times as long as in the measurement, plus some seconds for its fixtures.
HANG_FACTOR, HANG_SECONDS = 3, 5


@dataclass(frozen=True, slots=True)
class Test:
    id: str
    seconds: float


@dataclass(frozen=True, slots=True)
class Case:
    """A mutant, and the tests to try against it."""

    path: str
    number: int
    tests: tuple[Test, ...]


@dataclass(frozen=True)
class _Plan:
    cases: Sequence[Case]
    jobs: int
    verdicts_fd: int


def judge(copy: Path, cases: Sequence[Case], jobs: int) -> Iterator[tuple[int, str]]:
    """Yield each case's position, and the test that has caught its mutant or else an empty string."""
    files = sorted({test.id.partition("::")[0] for case in cases for test in case.tests})
    if not files:
        return
    plan, log = copy.with_name("trials.pickle"), copy.with_name("trials.log")
    reading, writing = os.pipe()
    plan.write_bytes(pickle.dumps(_Plan(cases, jobs, writing)))
    arguments = ["-p", __name__, "--capture=no", "--tb=no", *files]
    with log.open("wb") as output, open(reading) as verdicts:
        streams = {"stdout": output, "stderr": subprocess.STDOUT, "pass_fds": [writing]}
        with running_pytest(copy, arguments, {PLAN_VARIABLE: str(plan)}, **streams):
            os.close(writing)
            for _ in cases:
                if not (line := verdicts.readline()):
                    sys.exit(f"pytest has ended before the last mutant: see {log}")
                position, catcher = json.loads(line)
                yield position, catcher


# ---- The pytest plugin

_judge: _Judge  # The pool's workers inherit it, because collected tests cannot be pickled.


def pytest_runtestloop(session: pytest.Session) -> bool:
    global _judge
    if session.testsfailed:
        raise session.Interrupted("the tests cannot be collected")
    plan = pickle.loads(Path(os.environ[PLAN_VARIABLE]).read_bytes())
    _judge = _Judge(session, plan)
    with multiprocessing.get_context("fork").Pool(plan.jobs) as pool, open(plan.verdicts_fd, "w") as verdicts:
        for verdict in pool.imap_unordered(_verdict, range(len(plan.cases))):
            print(json.dumps(verdict), file=verdicts, flush=True)
    return True


def _verdict(position: int) -> tuple[int, str]:
    return position, _judge.find_catcher(_judge.plan.cases[position])


class _Judge:
    def __init__(self, session: pytest.Session, plan: _Plan) -> None:
        self.plan, self._session = plan, session
        self._items = {item.nodeid: item for item in session.items}
        self._passes_unmutated: dict[Test, bool] = {}
        self._functions: dict[tuple[str, str, int], list[FunctionType]] = defaultdict(list)
        gc.unfreeze()  # The suite freezes its objects, which hides them.
        for each in gc.get_objects():
            if type(each) is FunctionType and each.__code__.co_name != "<lambda>":  # Lambdas can share a line.
                self._functions[_definition(each.__code__)].append(each)
        gc.freeze()

    def find_catcher(self, case: Case) -> str:
        """The first test that fails or hangs because of the mutant, or an empty string."""
        remaining = [test for test in case.tests if test.id in self._items]
        while (suspect := self._first_failure(remaining, case)) is not None:
            # The test may be broken, flaky or disturbed by the one before it. So it counts only if it passes
            # without the mutant, and fails with it once more.
            if suspect not in self._passes_unmutated:
                self._passes_unmutated[suspect] = self._first_failure([suspect], None) is None
            if self._passes_unmutated[suspect] and self._first_failure([suspect], case):
                return suspect.id
            remaining = remaining[remaining.index(suspect) + 1 :]
        return ""

    def _first_failure(self, tests: list[Test], case: Case | None) -> Test | None:
        """Run one trial, and return the test that has failed, hung or crashed."""
        results, sender = multiprocessing.Pipe(duplex=False)
        with results, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            pid = os.fork()
            if not pid:
                try:
                    self._run_trial(tests, case, Path(folder), sender)
                finally:
                    os._exit(0)
            sender.close()
            try:
                results.recv()  # The mutant is in place. If that has failed, this raises, and nothing counts.
                return next((test for test in tests if not _passes(test, results)), None)
            finally:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)

    def _run_trial(self, tests: list[Test], case: Case | None, folder: Path, results: Connection) -> None:
        multiprocessing.current_process().daemon = False  # Otherwise tests could not use `multiprocessing`.
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
        os.environ["TMPDIR"] = tempfile.tempdir = str(folder)
        nursery.install()  # When this process ends, its nursery kills the processes that it has started.
        if case is not None:
            self._plant(case, folder)
        results.send(True)
        items = [self._items[test.id] for test in tests]
        for item, following in zip(items, [*items[1:], None], strict=False):
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            results.send(not self._session.testsfailed)

    def _plant(self, case: Case, folder: Path) -> None:
        """Put the mutant into the functions that exist, and into the modules that any process imports later."""
        os.environ[startup.CODE_VARIABLE] = str(folder)
        for module, mutations in list(Source(ROOT, case.path).variants()):
            if case.number not in mutations:
                continue
            mutants.apply(module.tree, mutations[case.number])
            for code in _nested_code(store_code(folder, module)):
                for function in self._functions.get(_definition(code), ()):
                    if function.__code__.co_freevars == code.co_freevars:
                        function.__code__ = code


def _passes(test: Test, results: Connection) -> bool:
    try:
        return results.poll(HANG_SECONDS + HANG_FACTOR * test.seconds) and results.recv()
    except EOFError:
        return False


def _definition(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_code(constant)
