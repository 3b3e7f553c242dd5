"""The root command `shardkv`: it finds the command to run, and reports all errors."""

import gc
import logging
import os
import re
import sys
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from typing import Any

import click

from shardkv.wire.util.extras import SERVER_PACKAGES
from shardkv.wire.util.platform import IS_POSIX, is_closed_pipe
from shardkv_ops.admin.errors import INTERRUPTED, USAGE, Failed, explain_error, kind_of
from shardkv_ops.cli.command_table import COMMANDS, POSIX_COMMANDS, SECTIONS
from shardkv_ops.cli.shared.common import (
    TRACEBACK_VARIABLE,
    LazyGroup,
    report_failure,
    sanitize_error,
    wants_json,
)
from shardkv_ops.cli.shared.ignored_options import ARGUMENTS
from shardkv_ops.cli.shared.output import begin_output
from shardkv_ops.cli.shared.umask import make_files_private

# Command names of other key-value stores, each with our equivalent, which is suggested in the error.
FOREIGN_COMMANDS = {
    "set": "put KEY VALUE",
    "del": "delete KEY",
    "rm": "delete KEY",
    "remove": "delete KEY",
    "unset": "delete KEY",
    "delete-prefix": "delete --prefix PREFIX",
    "list": "scan --keys-only",
    "keys": "scan --keys-only",
    "range": "scan START END",
    "mget": "scan --prefix PREFIX",
    "setnx": "put-if-absent KEY VALUE",
    "setex": "put KEY VALUE --ttl SECONDS",
    "persist": "expire KEY --never",
    "txn": "tx SCRIPT",
    "flock": "lock NAME -- COMMAND",
    "unlock": "delete NAME",
    "multi": "tx SCRIPT",
    "start": "up",
    "run": "up",
    "server": "up",
    "stop": "down",
    "info": "status",
    "ping": "status",
    "ps": "status",
    "cluster": "status",
    "endpoint": "status",
    "members": "admin member list GID",
    "exists": "get KEY",
    "flushall": "delete-range '' ''",
    "dbsize": "count",
    "benchmark": "bench",
    "help": "--help",
    "version": "--version",
    "snapshot": "backup create URL",
    "import": "load FILE",
    "export": "dump FILE",
}
# Options that users expect but that do not exist, each with the command to suggest.
OPTION_HINTS = {
    "shardkv delete-range --prefix": "`shardkv delete --prefix PREFIX`",
    "shardkv status --watch": "`shardkv top`",
}
# The options that commands share. They may also come before the command name.
SHARED_OPTIONS = {
    *("--controllers", "--timeout", "--user", "--token-file", "--secret-file", "-o", "--output"),
    *(f"--tls-{name}" for name in ("cert", "key", "ca", "crl")),
}


class RootGroup(LazyGroup):
    """The root command group. It reports every failure as one line, without a traceback."""

    # This runs once the command's modules are imported. The entry point of the process replaces it.
    on_imported: Callable[[], None] = staticmethod(lambda: None)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        arguments = self._move_shared_options(ctx, args)  # This imports the command.
        self.on_imported()
        ctx.meta[ARGUMENTS] = list(arguments)
        return super().parse_args(ctx, arguments)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        missing = next((package for package in sorted(SERVER_PACKAGES) if find_spec(package) is None), None)
        notes = dict.fromkeys(POSIX_COMMANDS, f"(Needs the package {missing}.)") if missing else {}
        for title, entries in SECTIONS.items():
            rows = [(name.ljust(width), notes.get(name, entry.summary)) for name, entry in entries.items()]
            with formatter.section(title):
                formatter.write_dl(rows)

    def _move_shared_options(self, ctx: click.Context, arguments: list[str]) -> list[str]:
        """Move shared options that precede the command name behind it, where click parses them."""
        path: list[str] = []
        shared: list[str] = []
        remaining = list(arguments)
        command: click.Command | None = self
        while remaining and isinstance(command, click.Group):
            option, has_value, _ = remaining[0].partition("=")
            if option in SHARED_OPTIONS or remaining[0] == "-ojson":
                count = 1 if has_value or remaining[0] == "-ojson" else 2
                shared += remaining[:count]
                del remaining[:count]
            elif remaining[0].startswith("-"):
                return arguments  # This option belongs to the group itself.
            else:
                path.append(remaining.pop(0))
                command = command.get_command(ctx, path[-1])
        if shared and not path and not ctx.resilient_parsing:
            ctx.fail("Missing command")
        return [*path, *shared, *remaining]

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if name in POSIX_COMMANDS and not IS_POSIX and not ctx.resilient_parsing:
            raise Failed(f"`shardkv {name}` needs Linux or macOS: on Windows, run it in WSL or a container")
        if name not in self.list_commands(ctx) and not ctx.resilient_parsing:
            if name in FOREIGN_COMMANDS:
                ctx.fail(f"No such command {name!r}. Use `shardkv {FOREIGN_COMMANDS[name]}`")
            admin = self.get_command(ctx, "admin")
            if isinstance(admin, click.Group) and name in admin.list_commands(ctx):
                ctx.fail(f"No such command {name!r}. Use `shardkv admin {name}`")
        return super().resolve_command(ctx, args)

    def main(  # type: ignore[override]
        self, args: Sequence[str] | None = None, *, standalone_mode: bool = True, **more: Any
    ) -> Any:
        more["prog_name"] = "shardkv"  # Use this name under `python -m` too.
        arguments = list(sys.argv[1:] if args is None else args)
        begin_output()
        if not standalone_mode:
            return super().main(arguments, standalone_mode=False, **more)
        as_json = wants_json(arguments)
        try:
            status = super().main(arguments, standalone_mode=False, **more)
        except click.exceptions.NoArgsIsHelpError as error:  # A command group was given without a subcommand.
            error.show()
            status = USAGE
        except Failed as error:
            report_failure(sanitize_error(str(error), arguments), error.status, error.kind, as_json)
            status = error.status
        except click.ClickException as error:
            report_failure(sanitize_error(_format_usage_error(error), arguments), USAGE, "Usage", as_json)
            status = USAGE
        except click.Abort, KeyboardInterrupt:
            report_failure("interrupted", INTERRUPTED, "Interrupted", as_json)
            status = INTERRUPTED
        except Exception as error:
            if os.environ.get(TRACEBACK_VARIABLE) or isinstance(error, ModuleNotFoundError):
                raise  # `__main__.py` names the extra that installs a missing module.
            if is_closed_pipe(error):
                # The reader of the output has exited. The output that is still buffered would fail at exit.
                os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
                sys.exit(1)
            text = (
                f"unexpected error: {type(error).__name__}: {error}. This is a bug in shardkv: please report "
                f"it, with the traceback that {TRACEBACK_VARIABLE}=1 shows"
            )
            # Some expected errors arise outside a command, as when `--help` writes to a full disk.
            explained = explain_error(error)
            text, status = explained or (text, 1)
            report_failure(
                sanitize_error(text, arguments), status, kind_of(error) if explained else "Bug", as_json
            )
        sys.exit(status if isinstance(status, int) else 0)


def _format_usage_error(error: click.ClickException) -> str:
    """Format a usage error as one line that points to the help."""
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "shardkv"
    text = re.sub(r"\n\t?", " ", error.format_message())  # click lists choices on separate lines.
    text = re.sub(r"(\d\.\d+') is not a valid integer( range)?", r"\1 is not a whole number", text)
    text = re.sub(r"is not a valid (integer|float)( range)?", "is not a number", text)
    # The wording of these errors differs between versions of click, so it is replaced.
    problem = (
        f"No such option {error.option_name!r}." if isinstance(error, click.NoSuchOption) else error.message
    )
    if isinstance(error, click.NoSuchOption):
        text = problem
    unknown = re.match(r"No such command '([\w-]+)'", error.message)
    similar = getattr(error, "possibilities", None)
    if unknown and context is not None and error.message == f"{unknown[0]}.":
        similar = _similar_commands(context, unknown[1])
    if similar:
        text = f"{problem} Did you mean {' or '.join(map(repr, sorted(similar)))}?"
    text = text if text.endswith("?") else text.rstrip(".") + "."
    if unknown and unknown[1] == "delete" and context is not None and context.parent is not None:
        # `shardkv delete` would delete a key, and not a user, quota or replica.
        has_remove = isinstance(context.command, click.Group) and "remove" in context.command.commands
        advice = f" Use `{path} remove`." if has_remove else ""
        return f"{unknown[0]}.{advice} See `{path} --help`"
    # The command exists, but was mistyped as in `shardkv GET` or `shardkv backup restore`.
    if unknown and unknown[1].lower() in COMMANDS:
        return f"{unknown[0]}. Use `shardkv {unknown[1].lower()}`. See `{path} --help`"
    if isinstance(error, click.NoSuchOption):
        instead = (
            "-o json" if error.option_name == "--json" else OPTION_HINTS.get(f"{path} {error.option_name}")
        )
        if instead:
            return f"{problem} Use {instead}. See `{path} --help`"
    if isinstance(error, click.NoSuchOption) and not error.option_name.startswith("--"):
        text += " Write -- before arguments that begin with a dash."
    return f"{text} See `{path} --help`"


def _similar_commands(context: click.Context, typed: str) -> list[str]:
    """The subcommands that `typed` may stand for. click's own suggestions omit those that load lazily."""
    from difflib import get_close_matches

    group = context.command
    assert isinstance(group, click.Group)
    commands = {name: name for name in group.list_commands(context)}
    admin = group.get_command(context, "admin")
    if isinstance(admin, click.Group):
        commands = {name: f"admin {name}" for name in admin.list_commands(context)} | commands
    return [commands[name] for name in get_close_matches(typed.lower(), commands, n=1)]


@click.group(
    cls=RootGroup,
    lazy=COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(package_name="shardkv")
def main() -> None:
    """Use and operate a sharded, replicated key-value service.

    \b
    Examples:
      shardkv up --detach
      shardkv put greeting hello
      shardkv get greeting
      shardkv status

    If a command has --controllers, --timeout or -o, these options may also stand before it.

    Exit status: 0 success, 1 refused or failed, 2 wrong usage, 3 no reply in time.
    """
    make_files_private()
    # The final error has the reason. Without a handler, Python would print a line for each connection attempt.
    wire_log = logging.getLogger("shardkv.wire")
    if not wire_log.handlers:
        wire_log.addHandler(logging.NullHandler())
    # Only a person gets the warning about slow calls. A script may parse stderr, or merge it with stdout.
    slow_calls_log = logging.getLogger("shardkv.client.transport.slow_calls")
    if not os.isatty(2) and not slow_calls_log.handlers:
        slow_calls_log.addHandler(logging.NullHandler())


def resume_garbage_collection() -> None:
    """Collect only the objects that are created from now on.

    Those of the imports live for as long as the process. Scanning them, during the imports and again at the
    exit, would take a large share of a short command's CPU time.
    """
    gc.freeze()
    gc.enable()
