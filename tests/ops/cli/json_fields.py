"""The fields of a command's JSON output, and those that its help promises."""

import re

import click

from tests.ops.cli.commands import COMMANDS

JSON = re.compile(r"JSON for scripts: (a list of )?((?:\w+, )*\w+)")
# These need a cluster of nodes, on which `tests/ops/node/test_loopback.py` checks them.
NEEDS_NODES = {("init",), *(path for path in COMMANDS if path[:2] == ("admin", "node"))}


def fields(document: object) -> tuple[bool, set[str]]:
    """Whether the value is a list, and the field names of the value or of its first item."""
    is_list = isinstance(document, list)
    item = document[0] if isinstance(document, list) and document else document
    return is_list, set(item) if isinstance(item, dict) else set()


def described(name: str) -> tuple[bool, set[str]]:
    """Like `fields`, but according to the command's help."""
    (option,) = [each for each in COMMANDS[tuple(name.split())].params if each.name == "output"]
    assert isinstance(option, click.Option)
    found = JSON.search(option.help or "")
    assert found is not None, f"{name}: {option.help}"
    return bool(found[1]), set(found[2].split(", "))
