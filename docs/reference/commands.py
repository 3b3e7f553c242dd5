"""The command reference, from the help texts and the declarations of the options."""

import inspect
import re
from collections import Counter
from collections.abc import Iterator

import click

from shardkv_ops.cli.main import SHARED_OPTIONS
from shardkv_ops.cli.main import main as root_command

from .error_kinds import ERROR_KINDS
from .markdown import fenced, inline, link, paragraph, prose, table

COMMANDS_INTRODUCTION = """\
# Command reference

This page has the text of `shardkv COMMAND --help`. [Commands](commands.md) explains the conventions that all
commands share. `-o` chooses between a table for people and JSON for scripts, and the last section lists the
[error kinds](#error-kinds) of that JSON."""
# An option that this many commands declare in the same way is described only once.
MIN_COMMANDS_OF_COMMON_OPTION = 6
OUTPUT_HELP = "Output format: a table for people, or JSON for scripts:"
ERRORS_INTRODUCTION = """\
With `-o json`, a command that fails prints `{"ok": false, "error": {"kind": …, "message": …, "status": …}}`,
unless it has already printed a result, as `get` does for an absent key. `status` is its exit status.
Programs should read `kind`, because the wording of `message` can change. A later release may add kinds,
which newer controllers also send to older commands, so handle an unknown kind by its exit status."""


def walk_commands(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from walk_commands(command.get_command(context, name), f"{path} {name}")


def placeholder(parameter: click.Parameter) -> str:
    """What stands for the value of an option or argument."""
    if parameter.metavar:
        return parameter.metavar
    if isinstance(parameter.type, click.Choice):
        name = "|".join(parameter.type.choices)
    else:
        is_option = isinstance(parameter, click.Option)
        name = (parameter.type.name.split()[0] if is_option else parameter.name).upper()
    if isinstance(parameter, click.Option):
        return name
    return (name if parameter.required else f"[{name}]") + ("…" if parameter.nargs == -1 else "")


def option_row(option: click.Option) -> tuple[str, str]:
    names = ", ".join(option.opts + option.secondary_opts) + (
        "" if option.is_flag else f" {placeholder(option)}"
    )
    text = (option.help or "").replace(OUTPUT_HELP, "JSON fields:")
    notes = [re.sub(r"\[default: (.+)]", r"Default: \1.", inline(text))]
    if option.required:
        notes.append("Required.")
    lowest, highest = getattr(option.type, "min", None), getattr(option.type, "max", None)
    if lowest is not None and highest is not None and highest < 1 << 31:
        notes.append(f"Range: {lowest:,.15g} to {highest:,.15g}.")
    if option.show_default:
        values = option.default if isinstance(option.default, tuple | list) else [option.default]
        notes.append("Default: " + ", ".join(f"`{str(value).removesuffix('.0')}`" for value in values) + ".")
    if option.envvar:
        variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar
        notes.append(f"Environment: {' or '.join(f'`{name}`' for name in variables)}.")
    return f"`{names}`", " ".join(notes)


def option_rows(command: click.Command) -> dict[tuple[str, str], str]:
    """The row of each option that the help shows, with the option's name."""
    options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
    return {option_row(each): each.opts[0] for each in options}


def commands_page() -> Iterator[str]:
    commands = dict(walk_commands(root_command, "shardkv"))
    helps = {path: inspect.cleandoc(command.help or "") for path, command in commands.items()}
    connection_names = SHARED_OPTIONS - {"-o", "--timeout"}
    connection = [row for row, name in option_rows(commands["shardkv get"]).items() if name in connection_names]
    uses = Counter(row for each in commands.values() for row, name in option_rows(each).items() if name != "-o")
    common = [row for row in uses if uses[row] >= MIN_COMMANDS_OF_COMMON_OPTION and row not in connection]

    def summaries(parent: str) -> str:
        children = [path for path in commands if path.rpartition(" ")[0] == parent]
        rows = [(link(path), inline(re.split(r"(?<=\.)\s", helps[path])[0])) for path in children]
        return table(["command", "description"], rows)

    yield from (COMMANDS_INTRODUCTION, summaries("shardkv"), "## Connection options")
    yield "The commands that connect to a cluster share these options."
    yield table(["option", "description"], connection)
    yield "## Common options"
    yield "These descriptions apply to the commands that link here."
    yield table(["option", "description"], sorted(common))
    for path, command in list(commands.items())[1:]:
        arguments = [placeholder(each) for each in command.params if isinstance(each, click.Argument)]
        words = ["COMMAND"] if isinstance(command, click.Group) else ["[OPTIONS]", *arguments]
        rows = option_rows(command)
        yield f"{'#' * len(path.split())} `{path}`"
        yield fenced(" ".join(["Usage:", path, *words]), "text")
        yield from prose(helps[path], "text")
        yield from prose(inspect.cleandoc(command.epilog or ""), "text")
        yield summaries(path)
        yield table(["option", "description"], [row for row in rows if row not in connection + common])
        links = [f"[`{name}`](#common-options)" for row, name in rows.items() if row in common]
        if set(connection) <= rows.keys():
            links.append("the [connection options](#connection-options)")
        else:
            links += [f"[`{name}`](#connection-options)" for row, name in rows.items() if row in connection]
        if links:
            yield paragraph(f"It also takes {' and '.join(', '.join(links).rsplit(', ', 1))}.")
    yield from ("## Error kinds", ERRORS_INTRODUCTION)
    kinds = [
        (f"`{kind}`", ", ".join(map(str, exits)), inline(text)) for kind, (exits, text) in ERROR_KINDS.items()
    ]
    yield table(["kind", "exit status", "meaning"], kinds)
