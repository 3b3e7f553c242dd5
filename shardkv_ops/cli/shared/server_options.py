"""The options that `serve` and `node` share, and their TOML file. This module imports no server code."""

import tomllib
from collections.abc import Collection
from datetime import date
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import click

from shardkv.wire.kv.frames import MAX_VALUE_BYTES
from shardkv.wire.util.text_files import UnreadableText, read_text
from shardkv_ops.cli.shared.common import NonEmptyPath

CACHE_MB = click.IntRange(1, 1 << 24)  # `serve` and `node` have different defaults for `--cache-mb`.

CONFIG_PATH = "shardkv.config"  # The key of the --config file in the `meta` of click's context.


def _read_config(context: click.Context, parameter: click.Parameter, path: Path | None) -> None:
    """Use the TOML file's values as this command's defaults. An unknown name is an error."""
    if path is None:
        return
    try:
        settings = tomllib.loads(read_text(path), parse_float=str)  # The zone 1.10 must not become 1.1.
    except UnreadableText as error:
        raise click.BadParameter(str(error)) from None
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise click.BadParameter(f"{path} is not valid TOML: {error}") from None
    names = {option.lstrip("-"): param.name for param in context.command.params for option in param.opts}
    del names["config"]
    unknown = sorted(settings.keys() - names)
    if unknown:
        with_hints = [name + _hint(name, settings[name], names) for name in unknown]
        raise click.BadParameter(f"{path}: no such option: {', '.join(with_hints)}")
    by_name = {param.name: param for param in context.command.params}
    context.meta[CONFIG_PATH] = path
    context.default_map = {
        str(names[name]): _config_value(path, name, by_name[names[name]], value)
        for name, value in settings.items()
    }


def _hint(name: str, value: Any, known: Collection[str]) -> str:
    """Advice to append to an unknown name, if there is any."""
    if isinstance(value, dict):
        return " (write every option at the top level, without [sections] or dots)"
    similar = get_close_matches(name.lower().replace("_", "-").removeprefix("shardkv-"), known, 1)
    return f" (did you mean {similar[0]}?)" if similar else ""


def _config_value(path: Path, name: str, option: click.Parameter, value: Any) -> Any:
    """Convert a TOML value to its command-line form: a flag, text, or a list for a repeatable option."""
    is_flag = isinstance(option, click.Option) and option.is_flag
    if is_flag != isinstance(value, bool):
        raise click.BadParameter(
            f"{path}: {name} = {value!r}: give "
            + ("true or false" if is_flag else "a number or text, not true or false")
        )
    if is_flag:
        return value
    values = value if isinstance(value, list) else [value]
    if not all(type(item) in (str, int, date) for item in values):
        raise click.BadParameter(
            f"{path}: {name} = {value!r}: give text in quotes, a number, or a list of those"
        )
    if "\0" in "".join(map(str, values)):
        raise click.BadParameter(f"{path}: {name} contains a zero byte")
    return [str(item) for item in values] if option.multiple else ",".join(map(str, values))


# Each flag of a command with this option needs an opposite, or the command line could not override the file.
config_option = click.option(
    "--config",
    type=NonEmptyPath(path_type=Path, exists=True, dir_okay=False),
    is_eager=True,
    expose_value=False,
    callback=_read_config,
    help="TOML file with these options. The command line and SHARDKV_… take precedence.",
)
read_lease_option = click.option(
    "--read-lease/--no-read-lease",
    help=(
        "Let the leader serve reads under a lease, without contacting the other replicas. Only for "
        "machines that are never suspended and whose clocks run at the same speed, within 20 %. "
        "Takes effect once a majority of the group has it."
    ),
)
replace_leader_option = click.option(
    "--replace-leader",
    type=click.Choice(["slow", "hung"]),
    default="slow",
    show_default=True,
    help=(
        "When a leader gives way to a faster replica. slow: if its disk, link or CPU is much slower than the "
        "other replicas'. hung: only if its disk hangs."
    ),
)
reserve_mb_option = click.option(
    "--reserve-mb",
    type=click.IntRange(1, 1 << 40),
    default=512,
    show_default=True,
    help="Free space in MiB below which the group accepts only deletes.",
)
log_format_option = click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Format of log lines.",
)
log_level_option = click.option(
    "--log-level",
    type=click.Choice(["DEBUG", "INFO", "WARNING", "ERROR"], case_sensitive=False),
    default="INFO",
    show_default=True,
    help="Lowest level of log lines.",
)
max_key_bytes_option = click.option(
    "--max-key-bytes",
    type=click.IntRange(1, 65535),
    default=4096,
    show_default=True,
    help="Maximum size of a key in bytes.",
)
max_value_bytes_option = click.option(
    "--max-value-bytes",
    type=click.IntRange(1, MAX_VALUE_BYTES),
    default=1 << 20,
    show_default=True,
    help="Maximum size of a value in bytes.",
)
scrub_rate_option = click.option(
    "--scrub-rate",
    type=click.IntRange(0, 10_000),
    default=10,
    show_default=True,
    help="Speed in MiB/s of the background check for corrupt files; 0 disables it.",
)
web_host_option = click.option(
    "--web-host",
    "web_names",
    multiple=True,
    help="Another host name for the web page, besides this machine's. Repeat the option for several.",
)
web_open_option = click.option(
    "--web-open/--no-web-open",
    help="Show the web page to other machines even while access control is off.",
)
