"""No module imports a test module. What several tests share belongs in a helper module beside them."""

import ast
import re

import pytest

from tests.check.sources import ROOT, Source

FOLDERS = ("tests", "bench", "scripts", "docs", "examples")
# This file's table names the test that must fail for each planted bug, and runs it.
MUTANT_TABLE = "tests/mutants/test_mutants.py"
# Parsing every file would take seconds. In most files, only the tests' own names begin with `test_`.
MAY_NAME_A_TEST_MODULE = re.compile(r"test_(?<!def test_)(?<!\wtest_)")


def imported_test_modules(source: Source) -> list[str]:
    """Return the test modules that a file imports, at its top or anywhere else."""
    if not MAY_NAME_A_TEST_MODULE.search(source.text):
        return []
    imported = []
    for node in source.nodes:
        if isinstance(node, ast.Import):
            imported += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            package = "tests" if node.level else node.module
            parts = [package, node.module] if node.level and node.module else [package]
            imported += [".".join([*parts, alias.name]) for alias in node.names]
    return [name for name in imported if re.match(r"(tests\.(\w+\.)*)?test_", name)]


def test_no_module_imports_a_test_module() -> None:
    violations = []
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.py")):
            source = Source(str(path.relative_to(ROOT)), path.read_text())
            if source.name != MUTANT_TABLE:
                violations += [f"{source.name} imports {name}" for name in imported_test_modules(source)]
    assert not violations, "move what is shared into a helper module:\n" + "\n".join(violations)


@pytest.mark.parametrize(
    "code",
    [
        "from tests.ops.node.test_loopback import run",
        "from tests.ops.node import drill, test_loopback",
        "from tests.ops.node import (\n    test_loopback as loopback,\n)",
        "from tests import test_docs",
        "import tests.ops.node.test_loopback",
        "import test_loopback",
        "from .test_loopback import run",
        "from . import test_loopback",
        "def late():\n    from tests.ops.node.test_loopback import run",
    ],
)
def test_a_planted_import_is_detected(code: str) -> None:
    assert imported_test_modules(Source("tests/ops/node/drill.py", code))


def test_a_library_may_have_a_module_with_such_a_name() -> None:
    code = "from aiohttp.test_utils import TestClient"
    assert not imported_test_modules(Source("tests/ops/node/drill.py", code))
