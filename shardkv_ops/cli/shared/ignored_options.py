"""Warns of options and environment variables that have no effect. The command still runs as without them.

`handle_errors` applies these checks to every command. They need only the command line and the environment. A
check that needs more, such as the state of the cluster, is in the command itself.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from shardkv_ops.cli.shared.output import warn
from shardkv_ops.process.child import log_from_parent

ARGUMENTS = "shardkv.arguments"  # The key of the whole command line in `click.Context.meta`.
# A wrapper script sets these options, and lets its caller override them by a repetition.
OVERRIDABLE = {"--timeout", "--output"}
# What an empty variable leads to, if that is more than the default of its option.
WHEN_EMPTY = {"SHARDKV_BACKUP_KEY_FILE": "no key is used, and new backups are NOT encrypted"}


class Condition(NamedTuple):
    """When an option has no effect."""

    text: str  # This completes "… is ignored".
    holds: Callable[[Mapping[str, Any]], bool]  # It gets the command's values, by their names in the usage.


def _with(option: str) -> Condition:
    return Condition(f"with {option}", lambda values: _is_set(values[option]))


def _without(option: str) -> Condition:
    return Condition(f"without {option}", lambda values: not _is_set(values[option]))


def _with_format(name: str) -> Condition:
    return Condition(f"with --format {name}", lambda values: values["--format"] == name)


def _is_set(value: object) -> bool:
    return value is not None and value is not False and value != ""  # The number 0 is a value.


FOR_DIRECTORY = Condition("unless URL begins with s3://", lambda values: not values["url"].startswith("s3://"))
FOR_STATIC_FILE = Condition("except for `prometheus`", lambda values: values["file"] != "prometheus")
# The keys are an option, for all commands that have it, or a command with an option.
IGNORED_WHEN = {
    "--wait-timeout": [_without("--wait")],
    "--web-host": [_without("--web")],
    "--web-open": [_without("--web")],
    "--endpoint": [FOR_DIRECTORY],
    "--region": [FOR_DIRECTORY],
    "admin leave --force": [_with("--data-is-lost")],
    "admin revoke --force": [_with("--list")],
    "bench --read-ratio": [_with("--mix")],
    "certs --cluster": [_with("--client"), _with("--redis"), _with("--http")],
    "certs --host": [_with("--client")],
    "certs --group": [_with("--client")],
    "certs --replica": [_with("--client")],
    "init --replace-after": [_with("--recover")],
    "load --encoding": [_with("--from")],
    "load --dialect": [_with_format("jsonl"), _with_format("map")],
    "lock --conflict-exit-code": [_without("--wait")],
    "monitoring --controllers": [FOR_STATIC_FILE],
    **{f"verify --{name}": [_with("--clean")] for name in ("seconds", "rate", "consistency", "no-transfers")},
}


def warn_of_ignored() -> None:
    """Print a warning for each setting of the running command that has no effect."""
    context = click.get_current_context(silent=True)
    if context is None:
        return
    for find in (_inapplicable, _repeated, _empty_variables, _misnamed_variables, _overridden_in_file):
        for line in find(context):
            warn(f"shardkv: {line}")


def is_given(name: str) -> bool:
    """Whether the command line or --config sets this parameter. A variable may be meant for other commands."""
    source = click.get_current_context().get_parameter_source(name)
    return source in (ParameterSource.COMMANDLINE, ParameterSource.DEFAULT_MAP)


def _options(context: click.Context) -> dict[str, click.Option]:
    """The command's options, by the names of their parameters."""
    return {str(each.name): each for each in context.command.params if isinstance(each, click.Option)}


def _declared_variables(option: click.Option) -> list[str]:
    return [option.envvar] if isinstance(option.envvar, str) else list(option.envvar or ())


def _derived_variable(context: click.Context, option: click.Option) -> str | None:
    """The variable that click derives from the parameter's name, as it does for `serve` and `node`."""
    if context.auto_envvar_prefix and option.allow_from_autoenv:
        return f"{context.auto_envvar_prefix}_{option.name}".upper()
    return None


def _has_user(context: click.Context) -> bool:
    return context.get_parameter_source("user") not in (None, ParameterSource.DEFAULT)


def _inapplicable(context: click.Context) -> Iterator[str]:
    command = context.command_path.partition(" ")[2]
    values = {each.opts[-1]: context.params.get(str(each.name)) for each in context.command.params}
    for name, option in _options(context).items():
        flag = option.opts[-1]
        if is_given(name) and _is_set(values[flag]):
            conditions = IGNORED_WHEN.get(f"{command} {flag}") or IGNORED_WHEN.get(flag, [])
            yield from (f"{flag} is ignored {each.text}" for each in conditions if each.holds(values))
    # The login options are not among the command's values.
    if _has_user(context) and is_given("secret_file"):
        yield "--secret-file is ignored with --user or SHARDKV_USER"


def _repeated(context: click.Context) -> Iterator[str]:
    """click keeps only the last value of an option, so this parses the command's arguments again."""
    if log_from_parent() is not None:
        return  # `shardkv up` repeats the paths of a replica on purpose.
    depth = context.command_path.count(" ")
    arguments = context.meta.get(ARGUMENTS, [])[depth:]
    _, _, occurrences = context.command.make_parser(context).parse_args(arguments)
    counts = Counter(occurrences)
    for option in _options(context).values():
        flag = option.opts[-1]
        may_repeat = option.multiple or option.is_flag or flag in OVERRIDABLE
        if counts[option] > 1 and not may_repeat:
            yield f"{flag} is given {counts[option]} times, and only the last one counts"


def _empty_variables(context: click.Context) -> Iterator[str]:
    """A script that fills a variable from an unset one makes it empty, and click takes that for unset."""
    for name, option in _options(context).items():
        # `find_controllers` has a warning of its own, which says what cluster is used instead.
        if name == "controllers" or context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            continue
        if name == "secret_file" and _has_user(context):
            continue  # A user's login needs no secret.
        for variable in {*_declared_variables(option), _derived_variable(context, option)}:
            if variable and variable.startswith("SHARDKV_") and os.environ.get(variable) == "":
                yield f"{variable} is empty, so {WHEN_EMPTY.get(variable, 'it is ignored')}"


def _misnamed_variables(context: click.Context) -> Iterator[str]:
    """The variables of a few options of servers are not named after those options."""
    if not context.auto_envvar_prefix:
        return
    for option in _options(context).values():
        flag = option.opts[-1]
        expected = f"{context.auto_envvar_prefix}_{flag.removeprefix('--')}".upper().replace("-", "_")
        actual = _derived_variable(context, option)
        value = os.environ.get(expected, "")
        is_from_kubernetes = value.startswith("tcp://")  # It sets NAME_PORT for each service.
        if value and not is_from_kubernetes and expected not in (actual, *_declared_variables(option)):
            yield f"{expected} is ignored: use {actual or flag}"


def _overridden_in_file(context: click.Context) -> Iterator[str]:
    """The variables of an admin's shell also apply to a server that is started from it."""
    for name, option in _options(context).items():
        in_file = (context.default_map or {}).get(name)
        if in_file is not None and context.get_parameter_source(name) is ParameterSource.ENVIRONMENT:
            variable = next(filter(os.environ.get, _declared_variables(option)), None)
            if variable is not None and os.environ[variable] != in_file:
                setting = option.opts[-1].removeprefix("--")
                yield f"{setting} in the file of --config is ignored, because {variable} is set"
