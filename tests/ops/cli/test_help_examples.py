"""The help of every command has an example. `tests/manual/test_docs.py` checks that each can be parsed."""

import re
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from shardkv_ops.cli.command_table import SECTIONS
from shardkv_ops.cli.main import main


def paths(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    yield path
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from paths(child, (*path, name))


@pytest.mark.costly
def test_the_help_of_every_command_has_an_example_of_that_command() -> None:
    lacking = []
    for path in paths(main):
        text = CliRunner().invoke(main, [*path, "--help"]).output
        examples = text.partition("  Example")[2].partition("\nOptions:")[0]
        if not re.search(" ".join(("shardkv", *path)) + r"\s", examples):
            lacking.append(" ".join(path))
    assert not lacking


def test_the_help_of_certs_has_the_real_validity() -> None:
    from shardkv_ops.process.certificates import VALIDITY_DAYS

    text = " ".join(CliRunner().invoke(main, ["certs", "--help"]).output.split())
    assert f"expire {VALIDITY_DAYS} days after" in text and "protect ca.key" in text


def test_the_root_help_lists_every_command_once_under_a_task() -> None:
    text = CliRunner().invoke(main, ["--help"]).output.partition("Read and write keys:\n")[2]
    assert sorted(re.findall(r"(?m)^  ([\w-]+)  ", text)) == main.list_commands(click.Context(main))
    assert "Back up and recover:" in text


def test_the_root_help_has_the_first_sentence_of_each_command() -> None:
    for entries in SECTIONS.values():
        for name, entry in entries.items():
            assert entry.summary == main.get_command(click.Context(main), name).get_short_help_str(60)


def test_the_root_help_marks_the_commands_whose_packages_are_missing(monkeypatch) -> None:
    assert "Needs the package" not in CliRunner().invoke(main, ["--help"]).output
    monkeypatch.setattr("shardkv_ops.cli.main.SERVER_PACKAGES", {"click", "absent"})
    marked = re.findall(r"(\w+) +\(Needs the package absent", CliRunner().invoke(main, ["--help"]).output)
    assert "up" in marked and "get" not in marked


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("stauts", "status"),
        ("admin mvoe", "move"),
        ("admin MOVE", "move"),
        ("rebalanse", "admin rebalance"),
        ("backup archve", "archive"),
        ("admin user lsit", "list"),
        ("xyzzy", None),
        ("set", None),
    ],
)
def test_a_mistyped_command_gets_a_suggestion(typed, meant) -> None:
    result = CliRunner().invoke(main, typed.split())
    suggestion = result.stderr.partition("Did you mean")[2]
    assert result.exit_code == 2
    assert repr(meant) in suggestion if meant else not suggestion


@pytest.mark.parametrize("group", ["admin user", "admin quota", "admin member", "admin node"])
def test_the_deletion_of_a_key_is_not_suggested_for_anything_else(group) -> None:
    error = CliRunner().invoke(main, [*group.split(), "delete", "app"]).stderr
    assert "`shardkv delete`" not in error
    assert (f"`shardkv {group} remove`" in error) == (group != "admin node")
