"""Applies the rules of the layout (`tests/check/layout.py`) to every file, and to planted violations."""

import tomllib
from graphlib import TopologicalSorter

import pytest

from scripts import unasync
from tests.check.layout import ENTRIES, allowed_imports, violations
from tests.check.sources import ROOT, Source, find_import_cycle, sources

FILES = {source.name: source for source in sources()}


@pytest.mark.smoke
@pytest.mark.parametrize("name", FILES)
def test_every_file_obeys_the_architecture_rules(name: str) -> None:
    assert violations(FILES[name]) == {}


def test_there_is_no_import_cycle() -> None:
    """Imports for type checkers count too. The entries load lazily, so they are in no cycle."""
    assert find_import_cycle([file for name, file in FILES.items() if name not in ENTRIES]) == []


def test_no_folders_may_import_each_other() -> None:
    """Only a folder and those inside it may."""
    folders = {name.rpartition("/")[0] + "/" for name in FILES}
    graph = {
        folder: {
            path
            for path in allowed_imports(folder) or ()
            if path in folders and not folder.startswith(path) and not path.startswith(folder)
        }
        for folder in folders
    }
    TopologicalSorter(graph).prepare()  # It raises CycleError.
    assert "shardkv/storage/" in graph["shardkv/state/"]


@pytest.mark.parametrize("folder", ["storage", "state", "server", "access", "observe", "process", "node"])
def test_no_server_imports_the_client(folder: str) -> None:
    """The gateway is a client itself, so a server's process loads one only through that."""
    for name in FILES:
        if FILES[name].layer == folder and name.endswith("/__init__.py"):
            allowed = allowed_imports(name.rpartition("/")[0])
            assert not [path for path in allowed if path.startswith(("client/", "shardkv/__init__"))]


def test_the_wheel_has_every_folder() -> None:
    """If pyproject.toml lacks a folder, the wheel lacks it too, and no test in a checkout notices."""
    packages = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    folders = {name.rpartition("/")[0] for name in FILES if not name.startswith("bench/")}
    mounted = {folder if folder.startswith("shardkv") else f"shardkv/{folder}" for folder in folders}
    mounted.add("shardkv/deploy")  # It has only data files.
    assert {name.replace(".", "/") for name in packages} == mounted


# Each entry has a file, the code that is appended to it, and the rule that must detect it. The file may be new.
PLANTED = [
    ("shardkv/server/space.py", "dialer.call(address, 'kv.status', b'', 1)", "statuses_stay_typed"),
    ("shardkv/server/space.py", "status.as_json()['role']", "statuses_stay_typed"),
    ("shardkv/server/space.py", "def status() -> dict[str, object]: ...", "statuses_stay_typed"),
    ("wire/rpc/stream.py", "from shardkv.raft.errors import Busy", "imports_respect_layers"),
    ("raft/replica.py", "from shardkv.shardctrler.shard_map import Config", "imports_respect_layers"),
    (
        "raft/node.py",
        "def late():\n    from shardkv.state.machine import ShardMachine",
        "imports_respect_layers",
    ),
    (
        "shardctrler/planner.py",
        "if TYPE_CHECKING:\n    from shardkv.client._async.clerk import AsyncShardClerk",
        "imports_respect_layers",
    ),
    ("client/core/transport/batcher.py", "import shardkv.raft.replica", "imports_respect_layers"),
    (
        "client/core/transport/batcher.py",
        "from shardkv.server.group import GroupServer",
        "imports_respect_layers",
    ),
    ("client/core/transport/batcher.py", "from shardkv.raft import replica", "imports_respect_layers"),
    ("shardkv/storage/rocks.py", "from shardkv.server import group", "imports_respect_folders"),
    (
        "shardkv/state/machine.py",
        "from shardkv_ops.process.serving.run import serve",
        "imports_respect_folders",
    ),
    ("shardkv/server/group.py", "from shardkv.client import ShardClerk", "imports_respect_folders"),
    ("shardkv/server/group.py", "from shardkv import ShardClerk", "imports_respect_folders"),
    ("shardkv/state/codec.py", "from shardkv.testing import ThrowawayCluster", "imports_respect_folders"),
    ("shardkv_ops/observe/exporting/metrics.py", "import bench.live", "imports_respect_layers"),
    ("shardkv_ops/cli/run/up.py", "from tests.sim.world import World", "imports_respect_layers"),
    ("shardkv_ops/cli/run/up.py", "from raft.replica import Replica", "imports_respect_layers"),
    ("shardkv_ops/cli/run/up.py", "from .admin import admin", "imports_respect_layers"),
    (
        "raft/replica.py",
        "import importlib\nimportlib.import_module('shardkv.server.group')",
        "imports_respect_layers",
    ),
    ("raft/protocol/log.py", "from shardkv.raft.wal import Wal", "imports_respect_layers"),
    (
        "shardkv_addons/backup/stores/open.py",
        "import shardkv_addons.backup.history.archive",
        "imports_respect_folders",
    ),
    ("shardkv_ops/process/child.py", "from shardkv_ops.process.serving import run", "imports_respect_folders"),
    ("shardkv_ops/observe/extra/__init__.py", "", "imports_respect_folders"),
    (
        "client/core/clerk_core.py",
        "from shardkv.client.queues.clock import JobClock",
        "imports_respect_folders",
    ),
    (
        "client/core/transport/router.py",
        "if TYPE_CHECKING:\n    from shardkv.client.watches.manager import WatchManager",
        "imports_respect_folders",
    ),
    ("client/core/deadlines.py", "from shardkv.client import extended_core", "imports_respect_folders"),
    (
        "client/core/commit/coordinator.py",
        "import shardkv.client._async.transactions",
        "imports_respect_folders",
    ),
    ("client/core/limits.py", "def late():\n    from shardkv import Lock", "imports_respect_folders"),
    (
        "shardkv_addons/celery/store.py",
        "from shardkv.client.core.clerk_core import ClerkCore",
        "celery_stays_apart",
    ),
    ("shardkv_addons/celery/store.py", "from shardkv.wire.kv.frames import PUT", "celery_stays_apart"),
    ("shardkv_addons/celery/store.py", "from shardkv import testing", "celery_stays_apart"),
    ("shardkv_addons/celery/store.py", "store.clerk._submit(operation)", "private_names_stay_in_their_file"),
    ("shardkv_addons/celery/store.py", "from celery.worker import state", "celery_internals_stay_in_one_file"),
    ("shardkv_addons/celery/store.py", "consumer.on_task_request = print", "celery_internals_stay_in_one_file"),
    ("shardkv_addons/celery/store.py", "result._maybe_set_cache(meta)", "private_names_stay_in_their_file"),
    ("shardkv_ops/testing/cluster.py", "from shardkv.celery import Backend", "celery_stays_apart"),
    (
        "shardkv_ops/cli/run/up.py",
        "def late():\n    from shardkv_ops.cli.data import keys",
        "imports_respect_folders",
    ),
    ("shardkv_ops/cli/shared/session.py", "import shardkv_ops.cli.data.keys", "imports_respect_folders"),
    (
        "shardkv_addons/backup/admin/archiving.py",
        "from rich.progress import Progress",
        "dependencies_stay_confined",
    ),
    ("shardkv/extra/__init__.py", "", "imports_respect_folders"),
    ("shardkv/server/group.py", "import shardkv_ops.errors", "imports_respect_layers"),
    ("shardkv_ops/admin/errors.py", "import shardkv_addons.backup.manifest", "imports_respect_layers"),
    ("shardkv_addons/verify/run.py", "import shardkv_addons.benchmark.work", "imports_respect_folders"),
    ("shardkv_ops/node/agent.py", "log = logging.getLogger(__name__)", "modules_ask_only_for_their_own_logger"),
    ("shardkv/helpers.py", "", "files_lie_in_known_folders"),
    ("shardkv/server/group.py", "import click", "dependencies_stay_confined"),
    ("shardkv/server/group.py", "import grpc", "dependencies_stay_confined"),
    ("shardkv/server/group.py", "from shardkv import kv_pb2_grpc", "dependencies_stay_confined"),
    ("shardkv/server/group.py", "from shardkv.gateway.errors import abort", "imports_respect_folders"),
    ("raft/wal.py", "import rocksdict", "dependencies_stay_confined"),
    ("client/_async/clerk.py", "from grpc import aio", "dependencies_stay_confined"),
    ("wire/rpc/stream.py", "import requests", "dependencies_stay_confined"),
    ("raft/protocol/log.py", "import asyncio", "pure_files_are_pure"),
    ("raft/protocol/log.py", "from datetime import datetime\nstamp = datetime.now()", "pure_files_are_pure"),
    ("raft/protocol/log.py", "import secrets", "pure_files_are_pure"),
    ("raft/protocol/log.py", "import shardkv.wire.rpc.stream", "pure_files_are_pure"),
    ("raft/protocol/deep.py", "def now():\n    import time\n    return time.time()", "pure_files_are_pure"),
    ("raft/protocol/log.py", "from random import random", "pure_files_are_pure"),
    ("raft/protocol/log.py", "rng = Random()", "pure_files_are_pure"),
    ("raft/protocol/log.py", "def load():\n    return open('log').read()", "pure_files_are_pure"),
    ("raft/protocol/log.py", "order = [x for x in {b'a', b'b'}]", "pure_files_are_pure"),
    ("raft/protocol/log.py", "for peer in list(set(peers)): send(peer)", "pure_files_are_pure"),
    ("shardkv/state/ownership.py", "bucket = hash(b'key') % 8", "pure_files_are_pure"),
    ("shardkv/server/group.py", "ANSWERS['kv.hidden'] = None", "calls_are_in_the_table"),
    ("shardkv/server/group.py", "if method == 'backdoor': pass", "calls_are_in_the_table"),
    ("shardkv/server/migration/tasks.py", "dialer.call(address, 'drop', b'')", "calls_are_in_the_table"),
    ("shardkv_ops/cli/admin_group.py", "name = f'kv.{verb}'", "calls_are_in_the_table"),
    (
        "shardkv_addons/web/server.py",
        "application.router.add_post('/api/drop', drop)",
        "calls_are_in_the_table",
    ),
    ("raft/service.py", "reject(Code.RETRY, type(error).__name__)", "errors_travel_as_codes"),
    ("shardctrler/client.py", "raise getattr(errors, reply.refusal)(text)", "errors_travel_as_codes"),
    ("client/errors.py", "raise globals()[name](text)", "errors_travel_as_codes"),
    ("shardkv/server/group.py", "term = server.replica.core.term", "raft_core_stays_private"),
    (
        "shardkv_ops/observe/exporting/metrics.py",
        "raft = replica\nterm = raft.core.term",
        "raft_core_stays_private",
    ),
    ("shardctrler/server.py", "term = getattr(replica, 'core').term", "raft_core_stays_private"),
    ("raft/node.py", "self.core.health = health", "raft_core_changes_only_by_events"),
    ("raft/replica.py", "core.log.durable_index += 1", "raft_core_changes_only_by_events"),
    ("raft/monitoring/health.py", "role.progress[peer].delay = 0", "raft_core_changes_only_by_events"),
    ("raft/integrity/repair.py", "setattr(self._core, 'state_lost', True)", "raft_core_changes_only_by_events"),
    ("shardkv/server/group.py", "driver = server.replica.node", "raft_driver_stays_private"),
    ("shardkv/server/extra.py", "self._replica.node.spawn(work)", "raft_driver_stays_private"),
    ("shardkv/server/group.py", "replica.after_tick = print", "replicas_are_complete"),
    ("shardctrler/server.py", "self.replica.applier.prepare = print", "replicas_are_complete"),
    ("shardctrler/server.py", "replica.attach(hooks)", "replicas_are_complete"),
    ("raft/leadership/preference.py", "replica.preferred_leader = 1", "replicas_are_complete"),
    ("raft/monitoring/disk_monitor.py", "setattr(replica.node, 'volume', None)", "replicas_are_complete"),
    ("raft/replica.py", "class Replica:\n    def rewire(self): self.hooks = 1", "replicas_are_complete"),
    ("shardkv/server/group.py", "replica._applied_index += 1", "private_names_stay_in_their_file"),
    (
        "shardkv_ops/cli/operate/members.py",
        "from shardkv_ops.cli.run.up import _start",
        "private_names_stay_in_their_file",
    ),
    ("shardkv/gateway/idempotent.py", "class C(Protocol):\n _limits: int", "private_names_stay_in_their_file"),
    ("client/txn/atomic.py", "class C(Protocol[T]):\n def _send(): ...", "private_names_stay_in_their_file"),
    ("shardkv_addons/resp/clerk.py", "self._submit(operation)", "private_names_stay_in_their_file"),
    ("raft/wal.py", "try: sync()\nexcept: pass", "nothing_is_silenced"),
    ("raft/wal.py", "try: sync()\nexcept Exception: pass", "nothing_is_silenced"),
    ("raft/wal.py", "with contextlib.suppress(Exception): sync()", "nothing_is_silenced"),
    ("raft/node.py", "time.sleep(0.1)", "nothing_is_silenced"),
    ("shardkv/state/codec.py", "ShardDescriptor(a, b, c, d, e, f, g, h, i, j)", "long_calls_use_keywords"),
    ("shardkv/server/reads/long.py", "pass\n" * 600, "server_files_stay_short"),
    ("raft/wal.py", "log = logging.getLogger('shardkv.raft.log')", "modules_ask_only_for_their_own_logger"),
    ("shardkv/server/watching.py", "Feature.VERSIONS.level", "only_state_machines_know_old_levels"),
    (
        "shardctrler/planner.py",
        "from shardkv.shardctrler.features import POLICY_LEVEL",
        "only_state_machines_know_old_levels",
    ),
]


@pytest.mark.costly
@pytest.mark.parametrize(("name", "planted", "rule"), PLANTED, ids=lambda value: value[:40].split("\n")[0])
def test_a_planted_violation_is_detected(name: str, planted: str, rule: str) -> None:
    before = FILES[name].text if name in FILES else '"""A new idea."""\n'
    assert rule in violations(Source(name, f"{before}\n{planted}\n"))


def test_a_planted_import_cycle_is_detected() -> None:
    low = Source(
        "raft/errors.py", FILES["raft/errors.py"].text + "\nfrom shardkv.raft.replica import Replica\n"
    )
    found = find_import_cycle([low, *(file for file in FILES.values() if file.name != low.name)])
    assert found and found[0] == found[-1] and "raft/errors.py" in found


def test_exactly_the_generated_files_of_the_client_say_that_they_are() -> None:
    marked = {name for name in FILES if "by `scripts/unasync.py`: edit that file" in FILES[name].text}
    assert marked == set(unasync.MADE.values())


@pytest.mark.processes
def test_the_blocking_client_is_the_async_one_without_await() -> None:
    assert not unasync.stale(), "run `python -m scripts.unasync`"
