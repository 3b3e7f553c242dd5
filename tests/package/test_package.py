"""Without extras, the package is the client, and any other command names the extra to install."""

import os
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from bench.isolation import proxies_for_downloads
from scripts.protoc import run_protoc
from shardkv.testing import ThrowawayCluster
from shardkv.wire.util.extras import install_advice
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import PARTS, ROOT
from tests.package.wheels import build_wheel, copy_source

pytestmark = pytest.mark.processes

WITHOUT = """
import importlib.abc, sys
class Missing(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name.split(".")[0] in {missing!r}:
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)
sys.meta_path.insert(0, Missing())
{code}
"""


def run_without(missing: set[str], code: str) -> subprocess.CompletedProcess[str]:
    """Run `code` in a new interpreter without the packages `missing`."""
    script = WITHOUT.format(missing=missing, code=code)
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)


def names_of_extras() -> dict[str, list[str]]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]


def test_the_client_needs_the_base_dependencies_and_no_other_package() -> None:
    code = (
        "from shardkv import ShardClerk; print(*{name.split('.')[0] for name in sys.modules} - "
        "set(sys.stdlib_module_names))"
    )
    run = run_without({"uvloop", "grpc", "click", "rich", "rocksdict", "google_crc32c"}, code)
    assert run.returncode == 0, run.stderr
    foreign = {name for name in run.stdout.split() if not name.startswith("_")}
    # Modules of the interpreter itself, and those that an editable install puts there, are no dependencies.
    assert foreign - {"cython_runtime", "sitecustomize"} <= {
        "client",
        "google",
        "raft",
        "shardctrler",
        "shardkv",
        "sortedcontainers",
        "wire",
    }


@pytest.mark.parametrize(
    ("missing", "arguments", "extra"),
    [
        ("click", ["get", "k"], "cli"),
        ("click", ["up"], "server"),
        ("click", ["serve", "http"], "web"),
        ("rocksdict", ["serve", "--help"], "server"),
        ("grpc", ["serve", "controller", "--help"], "server"),
        ("google_crc32c", ["backup", "list", "backups"], "backup"),
        ("uvloop", ["bench", "--seconds", "1"], "fast"),
        ("redis", ["load", "--from", "redis://127.0.0.1:1"], "redis"),
    ],
)
def test_a_missing_extra_is_named_in_one_line(missing: str, arguments: list[str], extra: str) -> None:
    code = f"sys.argv[1:] = {arguments!r}\nfrom shardkv.__main__ import main\nmain()"
    run = run_without({missing}, code)
    assert run.returncode == 1
    assert run.stderr == f"shardkv: this command needs the package {missing}: {install_advice(extra)}\n"
    assert extra in names_of_extras()


def test_an_error_is_explained_without_the_packages_of_a_server() -> None:
    code = "from shardkv_ops.admin.errors import explain_error\nprint(explain_error(MemoryError()) is not None)"
    run = run_without({"google_crc32c", "rocksdict", "grpc", "prometheus_client", "cryptography"}, code)
    assert run.stdout == "True\n", run.stderr


def test_a_cluster_is_diagnosed_without_the_packages_of_a_server() -> None:
    code = "import shardkv_ops.admin.session, shardkv_ops.observe.diagnosing.diagnosis"
    run = run_without({"google_crc32c", "rocksdict", "grpc", "prometheus_client", "cryptography"}, code)
    assert run.returncode == 0, run.stderr


def test_a_checkout_has_one_client_under_two_names() -> None:
    """Scripts in a checkout import `client`. The error class that they catch must be the one that is raised."""
    code = """
import client, client.errors, shardkv
assert client.ShardClerk is shardkv.ShardClerk and client.Tls is shardkv.Tls
assert client.errors.OutcomeUnknown is shardkv.OutcomeUnknown
assert set(client.__all__) <= set(shardkv.__all__) <= set(dir(shardkv)), (
    set(client.__all__) ^ set(shardkv.__all__)
)
"""
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert run.returncode == 0, run.stderr


FIVE_LINES = """
import sys
from shardkv import ShardClerk
with ShardClerk(controllers=[sys.argv[1]]) as clerk:
    clerk.put("wheel", "turns")
    print(clerk.get("wheel").decode())
"""
ABSENT = """
import importlib.util, shardkv
print(shardkv.__version__)
folders = ("client", "raft", "wire", "shardctrler", "tests", "bench")
print(*[name for name in folders if importlib.util.find_spec(name)])
"""
# Other interpreters to try the wheel with, separated by spaces; our own is always tried.
PYTHONS = [sys.executable, *os.environ.get("SHARDKV_PYTHONS", "").split()]


def test_a_wheel_holds_the_three_parts_and_no_tests(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    assert {name.split("/")[0].removesuffix(".dist-info").split("-")[0] for name in names} == set(PARTS)
    needed = {
        "py.typed",
        "raft/protocol/core.py",
        "wire/kv/frames.py",
        "shardctrler/shardctrler_pb2.py",
        "storage/rocksdb/OPTIONS-000001",
    }
    assert {f"shardkv/{name}" for name in needed} <= set(names)
    others = [
        path for part in PARTS[1:] for path in (ROOT / part).rglob("*.*") if "__pycache__" not in path.parts
    ]
    assert {str(path.relative_to(ROOT)) for path in others} <= set(names)
    assert not [name for name in names if {"tests", "bench", "proto"} & set(name.split("/"))]


def test_pip_names_the_python_for_servers_if_it_has_a_later_one(wheel: Path) -> None:
    """pip prints the first requirement that it cannot satisfy."""
    (ours,) = metadata.distributions(path=[str(wheel)])
    later = {"extra": "server", "python_version": "3.15"}
    first = next(
        each for each in map(Requirement, ours.requires) if each.marker and each.marker.evaluate(later)
    )
    assert first.name == "rocksdict" and "NEED-PYTHON-3.14" in str(first)
    assert metadata.version("rocksdict") in first.specifier, "the advice must not exclude a future wheel"


def checksums(wheel: Path) -> dict[str, int]:
    return {file.filename: file.CRC for file in zipfile.ZipFile(wheel).infolist()}


def test_a_wheel_has_nothing_from_an_earlier_build(wheel: Path, tmp_path: Path) -> None:
    checkout = tmp_path / "checkout"
    copy_source(checkout)
    # One module no longer exists, and the other looks newer than its source.
    for name in ("lib/shardkv/removed.py", "lib/shardkv/__init__.py"):
        outdated = checkout / "build" / name
        outdated.parent.mkdir(parents=True, exist_ok=True)
        outdated.write_text("raise ImportError")
    assert checksums(build_wheel(checkout, tmp_path / "out", in_place=True)) == checksums(wheel)


@pytest.mark.parametrize("name", ["shardkv/kv.proto", "shardkv/shardctrler/controller.proto"])
def test_a_public_proto_file_of_the_wheel_compiles_alone(name: str, wheel: Path, tmp_path: Path) -> None:
    proto = tmp_path / Path(name).name
    proto.write_bytes(zipfile.ZipFile(wheel).read(name))
    run_protoc("-I.", "--grpc_python_out=.", proto.name, directory=tmp_path)
    assert "Stub" in (tmp_path / f"{proto.stem}_pb2_grpc.py").read_text()


def size_of(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*"))


@pytest.mark.parametrize("python", PYTHONS)
def test_the_five_lines_run_from_a_wheel_in_a_new_environment(
    python: str, wheel: Path, tmp_path: Path, shardkv_cluster: ThrowawayCluster
) -> None:
    subprocess.run([python, "-m", "venv", "--without-pip", tmp_path / "env"], check=True, timeout=60)
    there = str(tmp_path / "env/bin/python")
    bare = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    pip = [sys.executable, "-m", "pip", "--python", there, "--disable-pip-version-check"]
    install = [*pip, "install", "--quiet", "--no-compile", str(wheel)]
    before = size_of(tmp_path / "env/lib")
    subprocess.run(install, check=True, timeout=100, env=bare | proxies_for_downloads(), cwd=tmp_path)
    added = size_of(tmp_path / "env/lib") - before  # The runs below may add bytecode, which is not installed.
    assert added <= 15 << 20, f"the bare install has {added >> 20} MiB"
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    result = subprocess.run(
        [there, "-c", ABSENT], capture_output=True, text=True, env=bare, cwd=tmp_path, timeout=30
    )
    assert result.stdout.split() == [version], result.stdout + result.stderr
    command = [there, "-c", FIVE_LINES, shardkv_cluster.controllers[0]]
    ran = subprocess.run(command, capture_output=True, text=True, env=bare, cwd=tmp_path, timeout=60)
    assert ran.stdout == "turns\n", ran.stderr


# A shell script that exercises each extra. $HERE has the controllers of a running cluster.
FOR = {
    "cli": """
        shardkv --help | grep "^  up .*(Needs the package "
        shardkv up 2>&1 |
            grep "^shardkv: this command needs the package .*: run .*python -m pip install '..server" &&
            test ! -e data
        shardkv --controllers $HERE put greeting hello && shardkv --controllers $HERE scan --prefix greet
        shardkv --controllers $HERE status && shardkv --controllers $HERE admin history &&
            shardkv --controllers $HERE admin user list
    """,
    "fast": """
        python -c "import shardkv, sys, uvloop; shardkv.ShardClerk(sys.argv[1:]).put('a', 'b')" $HERE
    """,
    # This is the example of docs/addons/celery.md, with a real worker.
    "celery": r"""
        sed -n '/^from celery import/,/return/p' $ADDONS/celery.md | sed "s/127.0.0.1:7400/$HERE/" > shop.py
        python -m celery -A shop worker -c1 --without-mingle &
        trap "kill $!; wait" EXIT
        python -c "import shop; assert shop.add.delay(1, 2).get(timeout=60) == 3"
    """,
    "certs": "shardkv certs tls && test -s tls/ca.pem",
    "plot": "shardkv --controllers $HERE bench --ops 100 --keys 10 --plot picture.png && test -s picture.png",
    "backup": """
        shardkv --controllers $HERE backup create file://$PWD/backups &&
            shardkv backup verify file://$PWD/backups
        shardkv restore --help
    """,
    "otel": """
        python -c "import shardkv.otel, sys; shardkv.otel.ShardKVInstrumentor().instrument()
shardkv.ShardClerk(sys.argv[1:]).put('a', 'b')" $HERE
    """,
    "pydantic": """
        python -c "import shardkv; assert shardkv.TypedJson(list[int]).encode([7]) == b'[7]'"
    """,
    "redis": """
        (shardkv load --from redis://127.0.0.1/zero 2>&1 || true) | grep "^shardkv: --from takes "
    """,
    "web": r"""
        shardkv up --detach --port 0 --web-port $WEB --http-port $HTTP --groups 1 --replicas 1 --controllers 1
        trap "shardkv down" EXIT
        python -c "import sys, urllib.request as http; assert b'shardkv' in http.urlopen(sys.argv[1]).read()" \
            http://127.0.0.1:$WEB/
        curl -X PUT -d hello http://127.0.0.1:$HTTP/v1/kv/greeting
        curl "http://127.0.0.1:$HTTP/v1/scan?prefix=greet" |
            grep -Ex '\[\{"key": "greeting", "value": "hello", "version": [0-9]+\}]'
    """,
}
# `web` includes a server, and the others are for developers.
BESIDES = {"server", "all", "test-quick", "test", "lint", "dev", "docs"}


def packages_of(wheel: Path, extra: str) -> Iterator[metadata.Distribution]:
    """The packages that pip installs for an extra, following their declared dependencies."""
    (ours,) = metadata.distributions(path=[str(wheel)])
    waiting, seen = [("shardkv", extra)], set[tuple[str, str]]()
    while waiting:
        name, wanted = waiting.pop()
        if (name, wanted) in seen:
            continue
        seen.add((name, wanted))
        found = ours if name == "shardkv" else metadata.distribution(name)
        for needed in map(Requirement, found.requires or ()):
            if needed.marker is None or needed.marker.evaluate({"extra": wanted}):
                waiting += [(canonicalize_name(needed.name), each) for each in ("", *needed.extras)]
        if not wanted and found is not ours:
            yield found


@pytest.mark.parametrize("extra", sorted(names_of_extras().keys() - BESIDES))
def test_an_extra_alone_does_what_it_is_for(
    extra: str, wheel: Path, tmp_path: Path, shardkv_cluster: ThrowawayCluster
) -> None:
    """The environment has only the packages that the extra needs, as links to those of the test environment."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True)
    (there,) = tmp_path.glob("env/lib/python*/site-packages")
    for package in packages_of(wheel, extra):
        for file in package.files or ():
            if ".." not in file.parts and "__pycache__" not in file.parts:
                (there / file).parent.mkdir(parents=True, exist_ok=True)
                (there / file).symlink_to(package.locate_file(file))
                # With the bytecode cache of the test environment, no package is compiled again.
                cache = file.parent / "__pycache__"
                if not (there / cache).exists() and Path(package.locate_file(cache)).exists():
                    (there / cache).symlink_to(package.locate_file(cache))
    bare = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
    bare["PATH"] = f"{tmp_path}/env/bin:{bare['PATH']}"
    bare |= {"HERE": shardkv_cluster.controllers[0], "ADDONS": str(ROOT / "docs/addons")}
    port = free_port_base(2)
    bare |= {"WEB": str(port), "HTTP": str(port + 1)}
    pip = [sys.executable, "-m", "pip", "--python", tmp_path / "env", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--quiet", "--no-deps", "--no-compile", wheel], check=True, env=bare)
    script = ["bash", "-euxo", "pipefail", "-c", FOR[extra]]
    ran = subprocess.run(script, capture_output=True, text=True, env=bare, cwd=tmp_path)
    assert ran.returncode == 0, ran.stdout + ran.stderr
