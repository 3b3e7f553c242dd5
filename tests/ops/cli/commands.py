"""Lists all commands of the command line, and runs them in the test process."""

from collections.abc import Iterator

import click
from click.testing import CliRunner, Result

from shardkv.testing import ThrowawayCluster
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared import options

CLOSED_ADDRESS = "127.0.0.1:1"  # Nothing listens on this privileged port.


def leaves(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from leaves(command, (*path, name))
        else:
            yield (*path, name), command


COMMANDS = dict(leaves(main))


def forget() -> None:
    options.forget_options()


def run(cluster: ThrowawayCluster, *arguments: str, given: bytes | None = None) -> Result:
    environment = {"SHARDKV_CONTROLLERS": ",".join(cluster.controllers)}
    return CliRunner().invoke(main, list(arguments), input=given, env=environment)
