"""Runs a release's own tests of the public interfaces against a wheel of the working tree.

    python -m tests.compat.released_tests [--release 0.11] [--tests PATH...] [-- PYTEST_OPTION...]

Today's tests change together with the code, so they cannot show that an earlier program has broken. This takes
the tests, the helpers beside them, the examples and the manual from the release's commit. Shared helpers such
as the simulator assemble internal classes, so they are today's. `released_plugin.py` judges the run.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from tests.check.sources import ROOT
from tests.compat.releases import COMMITS, PACKAGES

# The tests of the public interfaces. A pattern that matches nothing in an older release is ignored.
PUBLIC_TESTS = (
    "tests/client",
    "tests/cli",  # These include the tests of the pytest fixtures.
    "tests/cluster/test_grpc_*.py",
    "tests/http",
    "tests/resp",
    "tests/proxy",
    "tests/celery",
    "tests/test_examples.py",
    "tests/test_guide.py",
    "tests/test_recipes.py",
)
# These files in those folders test internal classes or our own tools. Each word is the NAME of `test_NAME.py`.
INTERNAL_TESTS = {
    "celery": "buffers dispatcher",
    "cli": """
        bench_* founding_run free_ports importer layout light_load local_lifecycle membership native_clients
        old_disks other_stores package scale_out
    """,
    "client": """
        certificate_rejections coordinator* fan_out finalizers flow_control history_plan lane* legacy pipelining
        relay replica_choice reservation* retry_policies snapshot_ranges transaction_buffer
        transaction_splitting undo_plan waiting watch_updates
    """,
    "cluster": "grpc_retry_loops grpc_server",
    "http": "chaos_callers",
    "resp": "parser",
}
# These helpers lie beside public tests, but depend on internal classes, so they are today's too.
INTERNAL_HELPERS = ("tests/cli/commands.py", "tests/resp/simulated.py")
PLUGIN = Path(__file__).with_name("released_plugin.py")
ACCEPTED_FAILURES = Path(__file__).with_name("accepted_failures.toml")
WORK = ROOT / "build/released-tests"


def build_wheel(directory: Path) -> Path:
    """Build from a copy of the source, because a build rewrites the metadata that the checkout uses."""
    source = directory / "source"
    for folder in (*PACKAGES, "deploy"):
        shutil.copytree(ROOT / folder, source / folder, symlinks=True, ignore=shutil.ignore_patterns("*.pyc"))
    for file in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, source)
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", directory, source]
    subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)
    (wheel,) = directory.glob("*.whl")
    return wheel


def create_environment(directory: Path, wheel: Path) -> Path:
    """Create a virtual environment with the wheel and the plugin, and return its interpreter.

    All other packages come from this environment. Python does not read the `.pth` files of a directory that is
    added in this way, so our editable installation stays hidden.
    """
    venv.create(directory, symlinks=True)
    python = directory / "bin/python"
    pip = [sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--quiet", "--no-deps", "--no-compile", wheel], check=True)
    (packages,) = directory.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    shutil.copy(PLUGIN, packages)
    return python


def check_out_tests(commit: str, directory: Path) -> None:
    """Check out the commit without its source. Some tests need the history, to run older releases."""
    subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, directory], check=True)
    subprocess.run(["git", "checkout", "--quiet", "--detach", commit], cwd=directory, check=True)
    for package in PACKAGES:
        shutil.rmtree(directory / package)


def update_shared_helpers(checkout: Path) -> None:
    """Copy today's helpers into the release, except over those that lie beside its public tests."""
    public_folders = [checkout.joinpath(*Path(pattern).parts[:2]) for pattern in PUBLIC_TESTS]
    for helper in (*ROOT.glob("tests/**/*.py"), *ROOT.glob("bench/**/*.py")):
        target = checkout / helper.relative_to(ROOT)
        is_released = target.exists() and any(map(target.is_relative_to, public_folders))
        if not is_released and not helper.match("test_*.py"):
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(helper, target)
    for name in INTERNAL_HELPERS:
        shutil.copy(ROOT / name, checkout / name)


def remove_internal_tests(checkout: Path) -> None:
    for folder, names in INTERNAL_TESTS.items():
        for name in names.split():
            for file in checkout.glob(f"tests/{folder}/test_{name}.py"):
                file.unlink()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--release", choices=COMMITS, default=[*COMMITS][-1], help="default: the last one")
    parser.add_argument("--tests", nargs="+", metavar="PATH", help="run only these of the release's tests")
    parser.add_argument("options", nargs="*", metavar="PYTEST_OPTION")
    arguments = parser.parse_args()

    shutil.rmtree(WORK, ignore_errors=True)
    python = create_environment(WORK / "venv", build_wheel(WORK / "wheel"))
    checkout = WORK / "release"
    check_out_tests(COMMITS[arguments.release], checkout)
    update_shared_helpers(checkout)
    remove_internal_tests(checkout)

    public_tests = [str(path) for pattern in PUBLIC_TESTS for path in sorted(checkout.glob(pattern))]
    command = [str(python), "-m", "pytest", "-p", PLUGIN.stem, "--continue-on-collection-errors"]
    command += [f"--accepted-failures={ACCEPTED_FAILURES}", f"--release={arguments.release}"]
    command += [*arguments.options, *(arguments.tests or public_tests)]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    environment["PATH"] = f"{python.parent}{os.pathsep}{environment['PATH']}"
    os.chdir(checkout)
    os.execve(python, command, environment)


if __name__ == "__main__":
    main()
