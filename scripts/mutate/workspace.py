"""The copy of the checkout in which the tests run, and the compiled code that replaces its modules."""

import ast
import marshal
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import CodeType
from typing import Any

from scripts.mutate.mutants import Mutation, find_mutations
from scripts.unasync import MADE, as_blocking

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("wire/", "raft/", "shardctrler/", "client/", "shardkv/", "shardkv_ops/", "shardkv_addons/")
GENERATED = re.compile(r"_pb2(_grpc)?\.py$")
# This selects the in-process tests of both tiers, without the further cases of costly ones.
IN_PROCESS_SUITE = [
    "--hypothesis-profile",
    "quick",
    "-m",
    "not (processes or more_cases or soak or containers)",
]


class Module:
    """A freshly parsed source file."""

    def __init__(self, root: Path, path: str) -> None:
        self.tree = ast.parse((root / path).read_bytes())
        imported = Path(path if path.startswith("shardkv") else f"shardkv/{path}")
        self.name = ".".join(imported.with_suffix("").parts).removesuffix(".__init__")
        self._filename = str(root / imported)

    def compile(self) -> CodeType:
        return compile(self.tree, self._filename, "exec", dont_inherit=True)


@dataclass
class Source:
    """A hand-written source file. If a blocking client is generated from it, each mutant is in both files."""

    root: Path
    path: str

    @cached_property
    def module(self) -> Module:
        return Module(self.root, self.path)

    @cached_property
    def mutations(self) -> list[Mutation]:
        """A mutation's position in this list is its *number*."""
        return find_mutations(self.module.tree)

    def variants(self) -> Iterator[tuple[Module, dict[int, Mutation]]]:
        """The file and the one that is generated from it, each with its mutations by number."""
        yield self.module, dict(enumerate(self.mutations))
        if self.path in MADE:
            generated = Module(self.root, MADE[self.path])
            twins = _by_place(find_mutations(generated.tree))
            places = enumerate(_by_place(self.mutations))
            yield generated, {number: twins[place] for number, place in places if place in twins}


def _by_place(mutations: Iterable[Mutation]) -> dict[tuple[str, int], Mutation]:
    """Key the mutations in a way that `async` and `await` do not affect."""
    places: dict[tuple[str, int], Mutation] = {}
    for mutation in mutations:
        change = as_blocking(f"{mutation.function}: {mutation.describe()}")
        change = re.sub(r"[()]", "", change)  # An `await` may have needed parentheses.
        repetitions = sum(earlier == change for earlier, _ in places)
        places[change, repetitions] = mutation
    return places


def is_source(path: str) -> bool:
    is_generated = path in MADE.values() or GENERATED.search(path) is not None
    return path.startswith(PACKAGES) and path.endswith(".py") and not is_generated


def git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"git {arguments[0]} failed: {done.stderr.strip()}")
    return done.stdout


def update_copy(copy: Path) -> list[str]:
    """Make `copy` equal to the working tree, and return its files. The bytecode caches of earlier runs stay."""
    listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    paths = {path for path in listed if (ROOT / path).is_file() or (ROOT / path).is_symlink()}
    for folder, subfolders, names in os.walk(copy):
        links = [name for name in subfolders if Path(folder, name).is_symlink()]
        for name in [] if folder.endswith("__pycache__") else names + links:
            Path(folder, name).unlink()
    for path in paths:
        (copy / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / path, copy / path, follow_symlinks=False)
    shutil.copy(Path(__file__).with_name("startup.py"), copy / "sitecustomize.py")
    return sorted(paths)


def store_code(folder: Path, module: Module) -> CodeType:
    """Compile a module into a folder of replacements, from which `startup.py` imports it."""
    code = module.compile()
    (folder / module.name).write_bytes(marshal.dumps(code))
    return code


@contextmanager
def running_pytest(
    copy: Path, arguments: list[str], variables: Mapping[str, str], **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Run pytest on the in-process tests of the copy. Its whole process group ends with the block."""
    environment = {**os.environ, **variables, "PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": ""}
    # Our package has a pytest plugin. So pytest would import all of it from the source, to rewrite assertions.
    command = [sys.executable, "-m", "pytest", "--assert=plain", *IN_PROCESS_SUITE, *arguments]
    with subprocess.Popen(
        command, cwd=copy, env=environment, stdin=subprocess.DEVNULL, start_new_session=True, **options
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
