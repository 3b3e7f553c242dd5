"""A fallback for the previous release names the release that deletes it, and must be gone by then."""

import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("client", "proto", "raft", "shardctrler", "shardkv", "shardkv_ops", "shardkv_addons", "wire")
# A comment may wrap between any two words of the mark.
MARK = re.compile(r"Delete[\s#/]+in[\s#/]+(\d+)\.(\d+)\b")


def expired_lines(text, version):
    """The numbers of the lines with a mark that names this version or an earlier one."""
    release = tuple(map(int, version.split(".")[:2]))
    expired = (mark for mark in MARK.finditer(text) if tuple(map(int, mark.groups())) <= release)
    return [text.count("\n", 0, mark.start()) + 1 for mark in expired]


def test_no_fallback_outlives_the_release_that_it_names():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    paths = {
        path.resolve()
        for folder in FOLDERS
        for pattern in ("*.py", "*.proto", "*.js")
        for path in (ROOT / folder).rglob(pattern)
    }
    assert paths
    expired = [f"{path}:{line}" for path in sorted(paths) for line in expired_lines(path.read_text(), version)]
    assert not expired, "delete these fallbacks, with their tests:\n" + "\n".join(expired)


@pytest.mark.parametrize(
    ("version", "lines"), [("0.9.0", []), ("0.18.2", []), ("0.19.0", [1, 2]), ("0.20.0", [1, 2, 4])]
)
def test_a_mark_expires_with_its_release(version, lines):
    text = "a = 1  # Delete in 0.19.\n# It is old. Delete\n# in 0.19.\n# Delete in 0.20.\n"
    assert expired_lines(text, version) == lines
