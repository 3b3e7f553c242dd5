"""The examples in the last release's manual work unchanged, except for the breaks in the changelog.

Other tests run today's manual. An example that is still in it needs no second run.
"""

import os
import re
import shlex
import subprocess
import sys
from itertools import takewhile

import click
import pytest

from shardkv_ops.cli.main import main
from tests.check.shell_blocks import FENCE
from tests.check.sources import ROOT
from tests.compat.releases import LAST_RELEASE, code_of

pytestmark = pytest.mark.processes

# The tests that run the Python programs of a page. `test_guide.py` runs those of all other pages.
TEST_OF_PAGE = {
    "README.md": "tests/ops/cli/test_tour.py::test_the_tour_runs_as_printed",
    "tutorial.md": "tests/manual/test_tutorial.py",
    "groups.md": "tests/manual/test_groups.py",
    "grpc.md": None,  # Its program needs three machines, and uses only gRPC, which `surface.txt` pins.
}
COMMAND = re.compile(r"(?m)(?:^|[$(|&;] ?|-- )\s*shardkv ([a-z][^|&;>)#\n]*)")


@pytest.fixture
def manual(tmp_path_factory):
    return code_of(LAST_RELEASE, tmp_path_factory)


def written_pages(manual):
    pages = [manual / "README.md", *sorted(manual.glob("docs/**/*.md"))]
    return [page for page in pages if page.parent.name != "tour" and "<!-- Generated" not in page.read_text()]


def current_version_of(page):
    """Today's page with the same name, or None if the page has been merged into another."""
    return next((each for each in written_pages(ROOT) if each.name == page.name), None)


def programs(page):
    blocks = FENCE.findall(page.read_text()) if page else []
    return [text for language, text in blocks if language == "python"]


@pytest.mark.timeout(600)
def test_the_programs_that_have_changed_since_still_run(manual):
    tests = set()
    for page in written_pages(manual):
        if programs(page) and programs(page) != programs(current_version_of(page)):
            in_guide = f"tests/manual/test_guide.py::test_the_python_blocks_run_as_printed[{page.name}]"
            tests.add(TEST_OF_PAGE.get(page.name, in_guide))
    for example in manual.glob("examples/*.py"):
        if example.read_text() != (ROOT / example.relative_to(manual)).read_text():
            tests.add("tests/manual/test_examples.py")
    tests.discard(None)
    if tests:
        command = [sys.executable, "-m", "pytest", "-q", "-m", "", "-p", "no:cacheprovider", *sorted(tests)]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        environment["MANUAL_UNDER_TEST"] = str(manual)
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


def unknown_words(line):
    """The commands and options in a command line that no longer exist."""
    words = list(takewhile(lambda word: word != "--", shlex.split(re.sub(r"[\"']", "", line))))
    command, context = main, click.Context(main)
    while words and isinstance(command, click.Group) and not words[0].startswith("-"):
        name = words.pop(0)
        if (command := command.get_command(context, name)) is None:
            return {name}
    known = {name for each in command.get_params(context) for name in each.opts + each.secondary_opts}
    return {word.partition("=")[0] for word in words if re.match("--?[a-z]", word)} - known - {"-h"}


def test_the_command_lines_still_have_their_commands_and_options(manual):
    blocks = [text for page in written_pages(manual) for _, text in FENCE.findall(page.read_text())]
    lines = {line for text in blocks for line in COMMAND.findall(text.replace("\\\n", " "))}
    assert len(lines) > 150
    assert {line: gone for line in lines if (gone := unknown_words(line))} == {}
    assert unknown_words("admin nonsense") == {"nonsense"} and unknown_words("get k --no") == {"--no"}
