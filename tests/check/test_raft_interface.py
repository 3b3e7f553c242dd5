"""Code outside `raft/` uses only the interface in `raft/__init__.py`, except for the files listed here."""

import subprocess
import sys

import pytest

from shardkv import raft
from tests.check.sources import RAFT_FILES, Source, sources

# These files may also import these modules of Raft. The list may only shrink.
EXCEPTIONS = {
    # It gives a new data directory its empty log, before a replica runs.
    "shardkv_ops/process/directory/identity.py": {"wal"},
    # `shardkv recover` reads and rewrites a stored log without a replica.
    "shardkv_ops/admin/members/stored_members.py": {
        "integrity.salvage",
        "protocol.membership",
        "replica",
        "wal",
    },
    "shardkv_ops/admin/members/recovery.py": {"integrity.corruption", "membership.recover", "replica"},
    # Release 0.1 archived whole segments of the log.
    "shardkv_addons/backup/release_0_1.py": {"wal"},
    # A restore infers times and recoveries from the rules by which Raft has stamped the archived entries.
    "shardkv_addons/backup/history/entry_times.py": {"protocol.clock"},
    "shardkv_addons/backup/history/log_samples.py": {"protocol.clock"},
    "shardkv_addons/backup/history/incidents.py": {"protocol.membership"},
    # It frees disk space, at the pace at which Raft measures that.
    "shardkv/server/space.py": {"monitoring.disk_monitor"},
}


def internal_modules(source: Source) -> set[str]:
    """The modules of Raft that a file imports, other than through the interface."""
    modules = set()
    for found in source.imports:
        is_interface = found.module == "raft" and found.name in RAFT_FILES
        if found.top == "raft" and not is_interface:
            modules.add(found.file.removeprefix("raft/").removesuffix(".py").replace("/", "."))
    return modules


def users_of_raft() -> list[Source]:
    return [source for source in sources() if source.package not in ("raft", "bench")]


def test_only_the_listed_files_import_internals_of_raft() -> None:
    found = {source.name: internal_modules(source) for source in users_of_raft()}
    assert {name: modules for name, modules in found.items() if modules} == EXCEPTIONS


@pytest.mark.parametrize(
    ("code", "modules"),
    [
        ("from shardkv.raft import Busy, Replica", set()),
        ("from shardkv.raft.errors import Busy", {"errors"}),
        ("from shardkv.raft.protocol.core import Raft", {"protocol.core"}),
        ("from shardkv.raft import Busy, wal", {"wal"}),
        ("def late():\n    import shardkv.raft.node", {"node"}),
        ("from shardkv import raft", {"__init__"}),
    ],
)
def test_an_import_that_bypasses_the_interface_is_found(code: str, modules: set[str]) -> None:
    assert internal_modules(Source("shardkv/server/group.py", code)) == modules


def test_the_interface_has_no_unused_name() -> None:
    used = {found.name for source in users_of_raft() for found in source.imports if found.module == "raft"}
    assert used == RAFT_FILES.keys()


def test_type_checkers_see_the_same_interface_as_python() -> None:
    (init,) = (source for source in sources() if source.name == "raft/__init__.py")
    assert {found.name: found.file for found in init.imports if found.top == "raft"} == RAFT_FILES
    assert all(hasattr(raft, name) for name in RAFT_FILES)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("code", "loaded"),
    [
        ("from shardkv import ShardClerk", set()),
        ("from shardkv.raft import StorageError", {"shardkv.raft", "shardkv.raft.errors"}),
    ],
)
def test_a_program_loads_only_what_it_needs_of_raft(code: str, loaded: set[str]) -> None:
    command = [sys.executable, "-c", f"import sys; {code}; print(*sys.modules)"]
    run = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert {name for name in run.stdout.split() if name.startswith("shardkv.raft")} == loaded
