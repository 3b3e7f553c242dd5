"""The command line of every `python -m bench.NAME`: `--help`, one-line usage errors, and cleanup on signals."""

import argparse
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from math import inf
from pathlib import Path
from typing import NoReturn

from bench.isolation import enter_empty_directory, ignore_callers_variables

ROOT = Path(__file__).resolve().parent.parent
WORKING_TREE = "."


class Command(argparse.ArgumentParser):
    """An argument parser that reports a usage error in one line, before any cluster is started."""

    def __init__(self, description: str | None) -> None:
        super().__init__(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: {message}\n")

    def parse(self) -> argparse.Namespace:
        """Parse the options, and isolate this process from the caller's settings and working directory.

        SIGTERM and Ctrl-C then exit cleanly, so that the clusters are stopped.
        """
        options = self.parse_args()
        ignore_callers_variables()
        enter_empty_directory()
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _: sys.exit(128 + number))
        return options


def chosen_scenarios(description: str | None, known: Iterable[str], opt_in: Iterable[str] = ()) -> list[str]:
    """The scenarios that the command line names. The default is all `known` ones except those that are
    `opt_in`.
    """
    command, known, opt_in = Command(description), tuple(known), tuple(opt_in)
    defaults = tuple(name for name in known if name not in opt_in)
    command.add_argument(
        "names", nargs="*", type=one_of(known), default=defaults, metavar="NAME", help=f"of {', '.join(known)}"
    )
    return list(command.parse().names)


def one_of(known: Iterable[str]) -> Callable[[str], str]:
    """An argument type for one known name. With `choices`, argparse of Python 3.11 would reject an empty
    list.
    """
    known = tuple(known)

    def check(name: str) -> str:
        if name not in known:
            raise argparse.ArgumentTypeError(f"there is no {name!r}: choose from {', '.join(known)}")
        return name

    return check


def some_of(known: Iterable[str]) -> Callable[[str], tuple[str, ...]]:
    """An argument type for comma-separated known names."""
    check = one_of(known)
    return lambda names: tuple(map(check, names.split(",")))


def absolute_path(text: str) -> Path:
    """An argument type for a path, which stays valid when `Command.parse` changes the working directory."""
    return Path(text).absolute()


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 on")
    return int(text)


def seconds(text: str) -> float:
    """An argument type for a positive, finite duration. Raises ValueError."""
    if not 0 < (number := float(text)) < inf:
        raise ValueError
    return number


def revision(text: str) -> str:
    """An argument type for a Git revision that exists."""
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{text}^{{commit}}"]
    if subprocess.run(command, cwd=ROOT, capture_output=True, timeout=60, check=False).returncode:
        raise argparse.ArgumentTypeError(f"Git knows no revision {text!r}")
    return text


def add_revisions(parser: Command) -> None:
    """Add the arguments of a benchmark in which any number of revisions take turns."""
    parser.add_argument(
        "revisions",
        nargs="*",
        type=lambda text: text if text == WORKING_TREE else revision(text),
        default=[WORKING_TREE],
        metavar="REVISION",
        help="by default the working tree",
    )


def check_revisions(parser: Command, options: argparse.Namespace) -> None:
    if len(set(options.revisions)) < len(options.revisions):
        parser.error("a revision is named twice. To compare it with itself, add ~0 to one of them")
    if options.guard and len(options.revisions) < 2:
        parser.error("--guard needs two revisions, as in `HEAD .`")
