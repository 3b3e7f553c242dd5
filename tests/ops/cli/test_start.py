"""Client commands do not import the server, because scripts and probes run them again and again."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.live import free_port_base
from tests.check.sources import ROOT

pytestmark = pytest.mark.processes

SERVER = {
    "rocksdict",
    "shardkv.raft.protocol.core",
    "shardkv.raft.replica",
    "shardkv_ops.process.serving.run",
    "shardkv.state.machine",
    "prometheus_client",
}
HEAVY = {*SERVER, "grpc", "rich.console", "rich.table", "obstore", "aiohttp"}

SHOW = """
import sys
from shardkv_ops.cli.main import main
try:
    main({arguments!r})
except SystemExit:
    pass
print(*sys.modules, file=sys.stderr)
"""


def imported_by(*arguments: str, **environment: str) -> set[str]:
    """The modules that a run of the command has imported when it ends."""
    run = subprocess.run(
        [sys.executable, "-c", SHOW.format(arguments=list(arguments))],
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return set(run.stderr.split())


@pytest.mark.parametrize("command", ["get", "put", "scan", "delete"])
def test_a_call_imports_nothing_of_the_server(command: str) -> None:
    assert not imported_by(command, "--help") & HEAVY


def test_a_backup_imports_neither_the_restore_nor_the_clerk() -> None:
    unwanted = {"rocksdict", "rich", "shardkv.raft.replica", "shardkv.client._async.clerk"}
    assert not imported_by("backup", "create", "--help") & unwanted


# A command on one key spends most of its time on imports. Before you raise this limit, try to do without.
MAX_OWN_MODULES = 145
FEATURES = ("_async", "change_history", "coordination", "mirrors", "namespace", "queues", "snapshots", "undo")
NOT_FOR_ONE_KEY = {
    *(f"shardkv.client.{feature}" for feature in (*FEATURES, "ranges", "watches", "txn.buffer")),
    *("shardkv.wire.kv.watches", "shardkv.wire.security.certificate_checks", "shardkv.wire.security.tls"),
    *("cryptography", "decimal", "importlib.metadata", "rich", "sortedcontainers", "tempfile"),
}


def test_a_command_on_one_key_imports_few_modules(shardkv_cluster, shardkv_clerk) -> None:
    for line in ("put a 1", "incr a", "get a", "get a -o json", "get absent", "put b 1", "delete b"):
        loaded = imported_by(*line.split(), **shardkv_cluster.environment)
        assert not loaded & (NOT_FOR_ONE_KEY | HEAVY), line
        assert (
            len([name for name in loaded if name.startswith(("shardkv.", "shardkv_ops.", "shardkv_addons."))])
            <= MAX_OWN_MODULES
        ), line
    assert shardkv_clerk.multi_get(["a", "b"]) == {"a": b"2", "b": None}


def test_a_command_on_a_range_imports_only_its_part_of_the_clerk(shardkv_cluster) -> None:
    loaded = imported_by("scan", **shardkv_cluster.environment)
    assert {name for name in loaded if name.startswith("shardkv.client._sync.")} == {
        f"shardkv.client._sync.{part}"
        for part in ("driver", "fenced_reads", "single_keys", "snapshots", "transactions", "keys")
    }


@pytest.mark.parametrize("name", ["ShardClerk", "AsyncShardClerk", "ShardKVError"])
def test_a_program_gets_the_whole_client_at_once(name: str) -> None:
    """An upgrade may replace the package under a running program, so a later import could mix two releases."""
    code = f"import sys; from shardkv import {name}; print(*sys.modules)"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    files = (path.relative_to(ROOT).with_suffix("") for path in (ROOT / "client").rglob("*.py"))
    client = {".".join(("shardkv", *file.parts)).removesuffix(".__init__") for file in files}
    missing = {*client, "shardkv.wire.security.tls"} - set(run.stdout.split())
    for_front_ends = ("internal", "internal_driver", "core.pipelining")  # No clerk imports these.
    missing -= {name for name in client if name.startswith("shardkv.client.low_level")}
    assert missing <= {f"shardkv.client.{module}" for module in for_front_ends}


def test_the_root_help_imports_no_command() -> None:
    assert not imported_by("--help") & {*HEAVY, "shardkv_ops.cli.data", "shardkv.client"}


def test_a_command_collects_garbage_but_spares_its_modules() -> None:
    code = (
        "import gc, sys; from shardkv.__main__ import main; sys.argv[1:] = ['get']\n"
        "try: main()\n"
        "finally: print(gc.isenabled(), gc.get_freeze_count() > len(gc.get_objects()))"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert run.stdout == "True True\n"


def test_a_server_that_a_node_starts_collects_garbage_but_spares_its_modules() -> None:
    code = (
        "import gc, runpy, sys; sys.argv[1:] = ['serve', 'group']\n"
        "try: runpy.run_module('shardkv', run_name='__main__')\n"
        "finally: print(gc.isenabled(), gc.get_freeze_count() > len(gc.get_objects()))"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert run.stdout == "True True\n"


def test_a_call_does_not_import_the_map_planner() -> None:
    assert not imported_by("get", "--help") & {
        "shardkv.shardctrler.access.accounts",
        "shardkv.shardctrler.planner",
    }


def test_a_command_handles_ctrl_c_before_it_imports_anything_large() -> None:
    """Until the handler is installed, Ctrl-C makes Python print a traceback."""
    code = "import sys; from shardkv.__main__ import main; print(*sys.modules)"
    run = subprocess.run(
        [sys.executable, "-S", "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60
    )
    loaded = set(run.stdout.split())
    assert "shardkv.__main__" in loaded and not loaded & {"typing", "re", "importlib", "signal", "enum"}


def test_a_probe_imports_neither_grpc_nor_what_a_command_needs() -> None:
    code = (
        "import sys; from shardkv.__main__ import main; sys.argv[1:] = ['health', '127.0.0.1:1']\n"
        "try: main()\n"
        "finally: print(*sys.modules)"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert run.returncode == 3 and "127.0.0.1:1 does not answer" in run.stderr
    loaded = set(run.stdout.split())
    assert "shardkv_ops.cli.operate.probe" in loaded and not loaded & {
        *HEAVY,
        "click",
        "google.protobuf",
        "asyncio",
        "ssl",
    }


def test_the_server_is_imported_by_the_command_that_serves() -> None:
    """This shows that the test above can fail: a server imports the forbidden modules."""
    assert imported_by("serve", "--help") >= SERVER


SERVE = """
import gc, os, signal, sys, threading, time
from shardkv_ops.cli.main import main

def look():
    until = time.monotonic() + 50
    while not gc.get_freeze_count() and time.monotonic() < until:
        time.sleep(0.02)
    print(len(gc.get_objects()), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

threading.Thread(target=look, daemon=True).start()
main(sys.argv[1:])
"""


def test_a_running_server_excludes_its_modules_from_garbage_collection(tmp_path: Path) -> None:
    """Otherwise each full collection traverses 50,000 objects, which stalls a leader for 28 ms."""
    port = free_port_base()
    options = ["--id", "1", "--peers", f"127.0.0.1:{port}", "--data", str(tmp_path / "data"), "--ephemeral"]
    run = subprocess.run(
        [sys.executable, "-c", SERVE, "serve", "controller", *options],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert run.returncode == 0, run.stderr
    assert int(run.stdout) < 5_000
