"""The route of a new operation in CONTRIBUTING.md names files and identifiers that exist."""

import re

import pytest

from tests.check.sources import ROOT


def steps_of(heading: str) -> dict[str, str]:
    """The advice for each file in the table under this heading."""
    chapter = (ROOT / "CONTRIBUTING.md").read_text().split("## Adding an operation")[1].split("\n## ")[0]
    section = chapter.split(f"### {heading}\n")[1].split("\n### ")[0]
    return dict(re.findall(r"^\| `(.+?)` \| (.+) \|$", section, re.MULTILINE))


@pytest.mark.parametrize("heading", ["In the clerk", "A write", "A read", "Both"])
def test_each_step_of_the_route_names_a_file_and_what_it_contains(heading: str) -> None:
    steps = steps_of(heading)
    assert steps
    for path, advice in steps.items():
        text = (ROOT / path).read_text()
        assert [name for name in re.findall(r"`(.+?)`", advice) if name not in text] == [], path


def test_the_route_of_a_read_names_each_table_of_handlers() -> None:
    dispatchers = {
        path.relative_to(ROOT).as_posix()
        for path in ROOT.glob("shardkv*/**/*.py")
        if b"assert_handles_all_reads(" in path.read_bytes()
    }
    assert dispatchers and dispatchers <= steps_of("A read").keys()
