"""The parts of the simulator import each other in the order of the map in `tests/sim/__init__.py`."""

import re
from pathlib import Path

import pytest

from tests import sim
from tests.check.sources import ROOT, Source

SIM = ROOT / "tests/sim"
COMMANDS = "the commands"
PARTS_TEXT, _, COMMANDS_TEXT = sim.__doc__.partition("Every other file is a command")
PARTS = re.findall(rf"^    (\w+\.py|\w+/|{COMMANDS}) ", PARTS_TEXT, re.MULTILINE)
COMMAND_FILES = re.findall(r"^    (\w+\.py) ", COMMANDS_TEXT, re.MULTILINE)


def entry_of(file: str) -> str:
    """The name under which the map lists a file: its own, or that of its folder."""
    name, slash, _ = file.removeprefix("tests/sim/").partition("/")
    return name + slash


def rank_of(file: str) -> int:
    entry = entry_of(file)
    return PARTS.index(COMMANDS if entry in COMMAND_FILES else entry)


def imports_of_later_parts(source: Source) -> list[str]:
    imported = [each.file for each in source.imports if each.file.startswith("tests/sim/")]
    return [file for file in imported if rank_of(file) > rank_of(source.name)]


def modules() -> list[Path]:
    return [path for path in sorted(SIM.rglob("*.py")) if path.name != "__init__.py"]


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def test_the_map_lists_every_folder_and_every_file_beside_them():
    entries = {entry_of(name_of(path)) for path in modules()}
    assert entries == {*PARTS, *COMMAND_FILES} - {COMMANDS}


def test_the_files_that_the_map_calls_commands_can_be_run():
    assert [name for name in COMMAND_FILES if '__name__ == "__main__"' not in (SIM / name).read_text()] == []


@pytest.mark.smoke
def test_no_part_imports_a_later_one():
    """The last part may import all others, so its files are not parsed."""
    paths = [path for path in modules() if entry_of(name_of(path)) != PARTS[-1]]
    found = {name_of(path): imports_of_later_parts(Source(name_of(path), path.read_text())) for path in paths}
    assert {name: imports for name, imports in found.items() if imports} == {}


@pytest.mark.parametrize(
    ("file", "line", "imported"),
    [
        ("environment/disk.py", "from tests.sim.world import World", "world.py"),
        ("world.py", "from tests.sim.faults import schedule", "faults/schedule.py"),
        ("nodes/history.py", "import tests.sim.soaks.soak", "soaks/soak.py"),
    ],
)
def test_a_planted_import_of_a_later_part_is_found(file, line, imported):
    assert imports_of_later_parts(Source(f"tests/sim/{file}", line)) == [f"tests/sim/{imported}"]
