"""Fixtures and settings for all tests."""

import contextlib
import ctypes
import functools
import gc
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from bench.isolation import ignore_callers_variables
from shardkv.wire.util.platform import PR_SET_CHILD_SUBREAPER
from tests.harness import nursery, ordering

pytest_plugins = ["tests.harness.cpu_timeouts", "tests.harness.tiers", "tests.harness.tracing"]

# pytest shows the values in a failed assertion only for test modules, and for the helpers in these folders.
FOLDERS_WITH_HELPERS = (
    "access",
    "cluster",
    "gateway",
    "ops.cli",
    "ops.node",
    "raft",
    "server",
    "state",
    "wire",
)
pytest.register_assert_rewrite(*(f"tests.{folder}" for folder in FOLDERS_WITH_HELPERS))

ignore_callers_variables()
nursery.install()

LIBC = ctypes.CDLL(None)

# A property test tries the same examples in every run, and does not depend on the machine's speed.
settings.register_profile(
    "repeatable", derandomize=True, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("repeatable")
settings.register_profile("quick", settings(), max_examples=settings().max_examples // 5)  # For `make test`.

# No test cuts the power of this machine, so files in memory survive as much as files on a disk, and each sync
# takes no time.
MEMORY = Path("/dev/shm")
if "TMPDIR" not in os.environ and MEMORY.is_dir() and os.access(MEMORY, os.W_OK):
    if shutil.disk_usage(MEMORY).free > 8 << 30:
        os.environ["TMPDIR"] = tempfile.tempdir = str(MEMORY)


class _UnmarkedTest:
    """The running test, unless it may start processes. The mark keeps slow tests out of `make test`."""

    name = ""


_start_process = nursery.REAL_POPEN.__init__


@functools.wraps(_start_process)
def _start_process_if_marked(*arguments, **options) -> None:
    if _UnmarkedTest.name:
        pytest.fail(f"{_UnmarkedTest.name} starts a process, so it needs the mark `processes`")
    _start_process(*arguments, **options)


# An audit hook would do the same, but slows down every test.
nursery.REAL_POPEN.__init__ = _start_process_if_marked


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    is_marked = any(item.get_closest_marker(name) for name in ("processes", "smoke", "soak", "containers"))
    _UnmarkedTest.name = "" if is_marked else item.name
    try:
        return (yield)
    finally:
        _UnmarkedTest.name = ""


@pytest.fixture(autouse=True, scope="session")
def _empty_working_directory(tmp_path_factory: pytest.TempPathFactory):
    """In the checkout, commands would find the `./data` of a running `make up`, and use that cluster."""
    with contextlib.chdir(tmp_path_factory.mktemp("cwd")):
        yield


@pytest.fixture(autouse=True, scope="session")
def _same_priority():
    """`backup create` lowers the priority of its process for good, which would starve all later tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "nice", lambda increment: 0)
        yield


@pytest.fixture(scope="module")
def replicas_from_nursery():
    """Save a second of CPU for each replica of a real node, in a file that never looks at a node's children."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(nursery.FORK_REPLICAS, "1")
        yield


@pytest.fixture(autouse=True)
def _no_known_names():
    """Forget the addresses that a test's host names had, and its lookups that hang."""
    yield
    if (resolver := sys.modules.get("shardkv.wire.rpc.resolver")) is not None:
        resolver._shared = resolver.system_resolver()


@pytest.fixture(autouse=True)
def _no_clusters_from_env():
    """Forget the clusters that a test has given to `from_env`, or the fixtures of later tests would fail."""
    yield
    if (endpoint := sys.modules.get("shardkv.client.endpoint")) is not None:
        endpoint.clusters_from_env.clear()


@pytest.fixture(autouse=True)
def _same_process_state():
    """Undo what a command run in this process may have changed: its login, the umask and signal handlers.

    With a command's handlers, the tests could not be interrupted. A command may also have made this process
    adopt orphans. The detached servers of later tests would then remain as zombies, and never seem to stop.
    """
    if (options := sys.modules.get("shardkv_ops.cli.shared.options")) is not None:
        options.forget_options()
    umask = os.umask(0o077)
    os.umask(umask)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    os.umask(umask)
    for number, handler in handlers.items():
        signal.signal(number, handler)
    if sys.platform == "linux":
        LIBC.prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (0, 0, 0, 0)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return _fail_unexpected_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _fail_unexpected_skip((yield))


def _fail_unexpected_skip(report):
    """Under CI, a missing tool, package, privilege or history fails a test instead of skipping it.

    A test that this platform or Python could never run says so, with a reason that begins "not applicable".
    """
    if os.environ.get("CI") and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith("not applicable"):
            report.outcome, report.longrepr = "failed", f"CI must not skip this test: {reason}"
    return report


@pytest.hookimpl(trylast=True)  # The marks have selected the tests by then.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if worker := getattr(config, "workerinput", None):
        items[:] = ordering.start_long_tests_first(items, worker["workercount"])


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Tear down all fixtures before a worker goes back to an earlier test of the same folder.

    Work stealing can cause that. The tests of a shared cluster may begin anywhere, but must run in order,
    because a later one may leave the cluster changed.
    """
    position = item.session.items.index
    if (
        nextitem is not None
        and nextitem.path.parent == item.path.parent
        and position(nextitem) < position(item)
    ):
        item.session._setupstate.teardown_exact(None)  # pytest has no public call for this.


def _collect_garbage() -> None:
    """Run the finalizers of all garbage now, and exclude the surviving objects from later collections.

    Otherwise the garbage of one test is finalized during another, where it adds warnings and log records,
    closes descriptors, or uses the running event loop. Freezing makes each collection cheap, so none stalls a
    test that measures real time.
    """
    gc.collect()
    gc.freeze()


def pytest_sessionstart() -> None:
    gc.disable()  # Collecting the tests creates millions of objects, and hardly any garbage.


def pytest_collection_finish() -> None:
    _collect_garbage()
    gc.set_threshold(50_000)  # At the default of 700, a simulation's messages in flight are scanned many times.
    gc.enable()


def pytest_runtest_logfinish() -> None:
    _collect_garbage()
