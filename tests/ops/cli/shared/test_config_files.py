"""The TOML file of `--config` accepts what the command line accepts."""

import json

import click
import pytest

from shardkv_addons.backup.cli.archive import archive
from shardkv_ops.cli.run.node import node
from shardkv_ops.cli.run.serve import controller, group

REQUIRED = {
    node: {"address": "a", "join": "a:1", "data": "d"},
    controller: {"id": "1", "data": "d"},
    group: {"id": "1", "data": "d", "gid": "1", "controllers": "a:1"},
}
BARE = ["3", "1.10", "1e3", "2024-05-01"]  # TOML needs no quotation marks around these.
TEXTS = [*BARE, "info", "Warning", "ERROR", "json", "stderr", "dry-run", "a:1", "a:1,b:2", "", __file__]


@pytest.fixture
def parse(tmp_path):
    def parse(command, *arguments, line=None, without=""):
        required = [f"--{name}={value}" for name, value in REQUIRED.get(command, {}).items() if name != without]
        if line is not None:
            (tmp_path / "c.toml").write_text(line)
            required.append(f"--config={tmp_path / 'c.toml'}")
        return command.make_context("command", [*required, *arguments]).params

    return parse


@pytest.mark.costly
@pytest.mark.parametrize("command", REQUIRED, ids=lambda command: command.name)
def test_a_value_of_the_command_line_means_the_same_in_the_file(command, parse):
    for option in command.params:
        name = max(option.opts, key=len).removeprefix("--")
        if option.is_flag:
            assert parse(command, line=f"{name} = true") == parse(command, f"--{name}")
        elif name != "config":
            for text in TEXTS:
                try:
                    expected = parse(command, f"--{name}={text}", without=name)
                except click.UsageError:
                    continue
                line = f"{name} = {text if text in BARE else json.dumps(text)}"
                assert parse(command, line=line, without=name) == expected, line


@pytest.mark.parametrize("command", [*REQUIRED, archive], ids=lambda command: command.name)
def test_the_command_line_can_switch_off_each_flag_of_the_file(command, parse):
    url = ["backups"] if command is archive else []
    for flag in (option for option in command.params if getattr(option, "is_flag", False)):
        line, (opposite,) = f"{flag.opts[0].removeprefix('--')} = true", flag.secondary_opts
        assert parse(command, *url)[flag.name] is False
        assert parse(command, *url, line=line)[flag.name] is True
        assert parse(command, *url, opposite, line=line)[flag.name] is False


@pytest.mark.parametrize("command", REQUIRED, ids=lambda command: command.name)
def test_a_log_level_may_be_in_lower_case(command, parse):
    assert parse(command, line='log-level = "debug"')["log_level"] == "DEBUG"
    assert parse(command, "--log-level=debug")["log_level"] == "DEBUG"


@pytest.mark.parametrize(
    ("line", "ending"),
    [
        ("reserve_mb = 1", "reserve_mb (did you mean reserve-mb?)"),
        ("RESERVE_MB = 1", "(did you mean reserve-mb?)"),
        ("--reserve-mb = 1", "(did you mean reserve-mb?)"),
        ("logLevel = 1\ntls_crt = 1", "logLevel (did you mean log-level?), tls_crt (did you mean tls-cert?)"),
        ("[node]\nslots = 1", "without [sections] or dots)"),
        ("colour = 1", "no such option: colour"),
    ],
)
def test_a_misspelt_name_gets_a_hint(line, ending, parse):
    with pytest.raises(click.BadParameter) as raised:
        parse(node, line=line)
    assert raised.value.message.endswith(ending)
