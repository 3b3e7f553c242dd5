"""The command `watch`, which streams the changes of keys."""

import click

from shardkv.client._sync.keys import Keys
from shardkv.client.watches.manager import Change, Reset
from shardkv.wire.util.key_text import json_bytes
from shardkv_ops.admin.errors import INTERRUPTED, Failed
from shardkv_ops.cli.shared.clerk import open_clerk
from shardkv_ops.cli.shared.common import MAX_NUMBER
from shardkv_ops.cli.shared.key_arguments import escaped_option, format_key, key_bytes
from shardkv_ops.cli.shared.key_ranges import warn_about_wildcard
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import format_bytes, print_json_update

WATCH_ALL = "'' stands for all keys"


@click.command()
@click.argument("prefix", required=False)
@click.option("--prefix", "named", metavar="PREFIX", help="Same as the argument PREFIX.")
@click.option("--after", metavar="TOKEN", help="Resume an earlier watch of the same keys from its token.")
@click.option("--limit", type=click.IntRange(1, MAX_NUMBER), help="Exit after this many lines.")
@click.option("--previous", is_flag=True, help="Also print the value that a change of a retained key replaced.")
@click.option(
    "--no-reset",
    is_flag=True,
    help="Wait for unreachable groups, and exit with 1 instead of listing keys again.",
)
@escaped_option
@cluster_options(
    "key, token, value, version (value is null if the key was deleted; with --previous also previous, if that "
    "is known), or reset (start, end), token"
)
def watch(
    prefix: str | None,
    named: str | None,
    after: str | None,
    limit: int | None,
    previous: bool,
    no_reset: bool,
    timeout: float,
    output: str,
) -> None:
    """Print the changes of keys as they happen.

    It watches the keys that begin with PREFIX; '' stands for all keys. It runs until you interrupt it.

    \b
    set KEY VALUE      the key has this value now
    deleted KEY        the key was deleted, or has expired
    reset START END    the next lines have all keys that are in this range now

    The first line is a reset. With -o json, each line has a token for --after. Otherwise the token is printed
    when you interrupt the command. With --previous, a line ends with `was VALUE` or `new`, if that is known.

    If a group is down, the command warns on stderr, keeps printing the changes of the other groups, and reports
    when the group is back.

    \b
    Example:
      shardkv watch config/
    """
    keys = named if prefix is None else prefix
    if keys is None or None not in (prefix, named):
        raise click.UsageError(f"give one PREFIX; {WATCH_ALL}")
    watched = key_bytes(keys)
    last: Change | Reset | None = None
    with open_clerk(timeout, Keys) as clerk:
        warn_about_wildcard(clerk, keys, WATCH_ALL)
        try:
            for number, last in enumerate(
                clerk.watch(watched, after=after, previous=previous, reset=not no_reset), 1
            ):
                _print_event(last, output)
                if number == limit:
                    break
        except ValueError as error:  # The token is invalid.
            raise click.UsageError(f"--after: {error}") from None
        except KeyboardInterrupt:
            advice = "" if last is None or output == "json" else f": go on with --after {last.token}"
            raise Failed(f"interrupted{advice}", INTERRUPTED, "Interrupted") from None


def _print_event(event: Change | Reset, output: str) -> None:
    if output == "json":
        fields: dict[str, object] = {"token": event.token}
        if isinstance(event, Reset):
            fields["reset"] = {"start": json_bytes(event.start), "end": json_bytes(event.end)}
        else:
            fields["key"] = json_bytes(event.key)
            fields["value"] = None if event.value is None else json_bytes(event.value)
            fields["version"] = event.version
            if event.is_previous_known:
                fields["previous"] = None if event.previous is None else json_bytes(event.previous)
        print_json_update(fields)
    elif isinstance(event, Reset):
        click.echo(f"reset\t{format_key(event.start)}\t{format_key(event.end)}")
    elif event.value is None:
        click.echo(f"deleted\t{format_key(event.key)}{_previous_text(event)}")
    else:
        click.echo(f"set\t{format_key(event.key)}\t{format_bytes(event.value)}{_previous_text(event)}")


def _previous_text(change: Change) -> str:
    if not change.is_previous_known:
        return ""
    return "\tnew" if change.previous is None else f"\twas\t{format_bytes(change.previous)}"
