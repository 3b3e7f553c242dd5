"""The command reference, from the help texts and the declarations of the options."""

import inspect
import re
from collections import Counter
from collections.abc import Iterator

import click

from shardkv_ops.cli.main import SHARED_OPTIONS
from shardkv_ops.cli.main import main as root_command

from .error_kinds import ERROR_KINDS
from .markdown import code, enumerated, fenced, inline, link, paragraph, prose, table

COMMANDS_INTRODUCTION = """\
# Command reference

This page has the text of `shardkv COMMAND --help`. [Commands](commands.md) explains the conventions that all
commands share. An option that several commands share is described once, and the others name it and link there.

Every command also takes `-o, --output table|json`, which chooses between a table for people and JSON for
scripts. The *JSON fields* at the end of a command's section are those of its result. The last section lists the
[error kinds](#error-kinds) of a command that fails."""
# An option that this many commands declare in the same way stands in the table of common options.
MIN_COMMANDS_OF_COMMON_OPTION = 4
# A shorter description is repeated, because reading it again is quicker than following a link.
MIN_WORDS_OF_REFERENCE = 20
OUTPUT_HELP = "Output format: a table for people, or JSON for scripts:"
ERRORS_INTRODUCTION = """\
With `-o json`, a command that fails prints `{"ok": false, "error": {"kind": …, "message": …, "status": …}}`,
unless it has already printed a result, as `get` does for an absent key. `status` is its exit status.
Programs should read `kind`, because the wording of `message` can change. A later release may add kinds,
which newer controllers also send to older commands, so handle an unknown kind by its exit status."""

type Row = tuple[str, str]  # The names of an option, and its description.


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


def option_row(option: click.Option) -> Row:
    names = ", ".join(option.opts + option.secondary_opts) + (
        "" if option.is_flag else f" {placeholder(option)}"
    )
    notes = [re.sub(r"\[default: (.+)]", r"Default: \1.", inline(option.help or ""))]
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


def visible_options(command: click.Command) -> list[click.Option]:
    return [each for each in command.params if isinstance(each, click.Option) and not each.hidden]


def option_rows(command: click.Command) -> dict[Row, str]:
    """The row of each option that the help shows, with the option's name. `-o` has no row."""
    return {option_row(each): each.opts[0] for each in visible_options(command) if each.opts[0] != "-o"}


def json_fields(command: click.Command) -> str:
    """What the help of `-o` says about the fields of the JSON output."""
    helps = [each.help or "" for each in visible_options(command) if each.opts[0] == "-o"]
    return inline("".join(helps).partition(OUTPUT_HELP)[2].strip())


class SharedOptions:
    """Describes each option that commands share only once, and links to that description elsewhere.

    The description stands in one of the page's two first tables, or else under the first command that has it.
    """

    def __init__(self, commands: dict[str, click.Command]) -> None:
        rows_of_get = option_rows(commands["shardkv get"])
        self.connection = [row for row, name in rows_of_get.items() if name in SHARED_OPTIONS - {"--timeout"}]
        uses = Counter(item for each in commands.values() for item in option_rows(each).items())
        # The table of common options has only the most frequent meaning of a name, so a link is unambiguous.
        self.common: dict[str, Row] = {}
        for (row, name), count in uses.most_common():
            if count >= MIN_COMMANDS_OF_COMMON_OPTION and row not in self.connection:
                self.common.setdefault(name, row)
        self._first_with_row: dict[Row, str] = {}
        self._first_with_fields: dict[str, str] = {}

    def describe_options(self, path: str, command: click.Command) -> Iterator[str]:
        """Yield a table of the command's own options, and a paragraph that names all its other options."""
        rows = option_rows(command)
        own = [row for row, name in rows.items() if row not in self.connection and self.common.get(name) != row]
        described_earlier: dict[str, list[Row]] = {}
        for row in own:
            if (first := self._first_with_row.setdefault(row, path)) != path:
                described_earlier.setdefault(first, []).append(row)
        references = []
        for first, shared in described_earlier.items():
            if sum(len(text.split()) for _, text in shared) >= MIN_WORDS_OF_REFERENCE:
                own = [row for row in own if row not in shared]
                references.append(
                    f"It shares {enumerated(code(rows[row]) for row in shared)} with {link(first)}."
                )
        links = [
            link("Common options", text=name) for row, name in rows.items() if self.common.get(name) == row
        ]
        if set(self.connection) <= rows.keys():
            links.append("the [connection options](#connection-options)")
        else:
            links += [link("Connection options", text=rows[row]) for row in self.connection if row in rows]
        if links:
            references.append(f"It {'also ' if own or references else ''}takes {enumerated(links)}.")
        yield table(["option", "description"], own)
        yield paragraph(" ".join(references))

    def describe_output(self, path: str, command: click.Command) -> str:
        fields = json_fields(command)
        first = self._first_with_fields.setdefault(fields, path)
        if first != path and len(fields.split()) >= MIN_WORDS_OF_REFERENCE:
            fields = f"those of {link(first)}."
        return paragraph(f"JSON fields: {fields}") if fields else ""


def error_rows() -> Iterator[tuple[str, str, str]]:
    """The rows of the error kinds. Kinds with the same exit statuses and meaning share a row."""
    kinds: dict[tuple[str, str], list[str]] = {}
    for kind, (exits, text) in ERROR_KINDS.items():
        kinds.setdefault((", ".join(map(str, exits)), inline(text)), []).append(code(kind))
    for (exits, text), names in kinds.items():
        yield ", ".join(names), exits, text


def commands_page() -> Iterator[str]:
    commands = dict(walk_commands(root_command, "shardkv"))
    helps = {path: inspect.cleandoc(command.help or "") for path, command in commands.items()}
    # A command with two names is described under the shorter one.
    main_paths = {commands[path]: path for path in sorted(commands, key=len, reverse=True)}
    shared = SharedOptions(commands)

    def summaries(parent: str) -> str:
        children = [path for path in commands if path.rpartition(" ")[0] == parent]
        rows = [(link(path), inline(re.split(r"(?<=\.)\s", helps[path])[0])) for path in children]
        return table(["command", "description"], rows)

    yield from (COMMANDS_INTRODUCTION, summaries("shardkv"), "## Connection options")
    yield "The commands that connect to a cluster share these options."
    yield table(["option", "description"], shared.connection)
    yield "## Common options"
    yield "These descriptions apply to the commands that link here."
    yield table(["option", "description"], sorted(shared.common.values()))
    for path, command in list(commands.items())[1:]:
        yield f"{'#' * len(path.split())} `{path}`"
        if main_paths[command] != path:
            yield f"This is another name for {link(main_paths[command])}."
            continue
        arguments = [placeholder(each) for each in command.params if isinstance(each, click.Argument)]
        words = ["COMMAND"] if isinstance(command, click.Group) else ["[OPTIONS]", *arguments]
        yield fenced(" ".join(["Usage:", path, *words]), "text")
        yield from prose(helps[path], "text")
        yield from prose(inspect.cleandoc(command.epilog or ""), "text")
        yield summaries(path)
        yield from shared.describe_options(path, command)
        yield shared.describe_output(path, command)
    yield from ("## Error kinds", ERRORS_INTRODUCTION)
    yield table(["kind", "exit status", "meaning"], error_rows())
