"""Each large package opens with a map, deploy/ has one too, and the files that they name exist."""

import ast
import re
from pathlib import Path

import pytest

from tests.check.sources import PARTS, ROOT, sources

MAX_FILES_WITHOUT_MAP = 10
DEPLOY = ROOT / "deploy"
SOURCE_PACKAGES = [each.name.removesuffix("/__init__.py") for each in sources() if "/__init__.py" in each.name]
TEST_PACKAGES = sorted(str(path.parent.relative_to(ROOT)) for path in (ROOT / "tests").rglob("__init__.py"))
PACKAGES = SOURCE_PACKAGES + TEST_PACKAGES
# The map of tests/addons/celery names this file of Celery's source distribution.
EXTERNAL_PATHS = {"t/integration/test_canvas.py"}

FILE = r"[\w./-]*\w\.(?:py|json|js|html|css|go)\b"
# A folder counts only in backticks or in the first column of a table, because prose has slashes too.
FOLDER = r"(?:(?<=`)|(?<=^    )|(?<=/, ))\w[\w/]*/(?=[`, ])"


def entries_of(folder: Path) -> list[Path]:
    return [path for path in folder.iterdir() if not path.name.startswith((".", "__pycache__"))]


def is_large(package: str) -> bool:
    return sum(path.is_file() for path in entries_of(ROOT / package)) > MAX_FILES_WITHOUT_MAP


def map_of(package: str) -> str:
    return ast.get_docstring(ast.parse((ROOT / package / "__init__.py").read_text())) or ""


def paths_in(text: str) -> set[str]:
    return set(re.findall(f"{FILE}|{FOLDER}", text, re.MULTILINE))


@pytest.mark.parametrize("package", [package for package in PACKAGES if is_large(package)])
def test_a_large_package_opens_with_a_map(package: str) -> None:
    text = map_of(package)
    assert re.search(r"Begin\swith\s`", text), "the map must say which file to read first"
    own_paths = [path for path in paths_in(text) if (ROOT / package / path).exists()]
    assert len(own_paths) >= 3, "the map must name the package's main files"


def test_everything_that_a_map_names_exists() -> None:
    """A path begins at the package itself. One with a folder may also begin further up."""
    missing = []
    for package in PACKAGES:
        folder = ROOT / package
        for path in paths_in(map_of(package)) - EXTERNAL_PATHS:
            starts = (
                [folder, folder.parent, *(ROOT / part for part in PARTS), ROOT] if "/" in path else [folder]
            )
            if not any((start / path).exists() for start in starts):
                missing.append((package, path))
    assert not missing


def test_files_and_folders_are_found_in_tables_and_in_prose() -> None:
    text = "See `wire/calls.py::TABLE`, `txn/` and/or page.js.\n\n    a/, b/    two\n    clerk.py    one"
    assert paths_in(text) == {"wire/calls.py", "txn/", "page.js", "a/", "b/", "clerk.py"}


def test_the_readme_of_deploy_names_every_file_and_folder_there() -> None:
    readme = (DEPLOY / "README.md").read_text()
    named = set(re.findall(r"`([\w-]+/|[\w-]+\.\w+)`", readme))
    present = {path.name + ("/" if path.is_dir() else "") for path in entries_of(DEPLOY)}
    assert named == present - {"README.md"}


def test_the_links_in_the_readme_of_deploy_lead_somewhere() -> None:
    targets = re.findall(r"\]\(([^)#]+)", (DEPLOY / "README.md").read_text())
    assert targets and all((DEPLOY / target).exists() for target in targets)
