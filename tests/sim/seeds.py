"""The command line that the simulations share. It runs seeds, and says how to replay each one that fails.

A simulation gives a function that runs one seed. That function raises an error if a check fails, and otherwise
returns the counts of what has happened, if it has any. The command prints their totals.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

RunSeed = Callable[[int], Counter[str] | None]

REPLAY_OPTIONS = "--first {seed} --seeds 1"
MAX_SUMMARY_CHARACTERS = 3000  # An error may quote a whole history.
BAR_COLUMNS = 40
ERASE_LINE = "\r\x1b[K"
PROGRESS_LINES = 20  # A run whose output is no terminal reports its progress about this many times.


@dataclass(frozen=True)
class Failure:
    """A seed's error as text, because not every exception can be sent from a worker process."""

    summary: str
    traceback: str


def run_command(run_seed: RunSeed, default_seeds: int) -> NoReturn:
    """The whole command line of a simulation that has no options of its own."""
    options = seed_parser(default_seeds).parse_args()
    sys.exit(run_seeds(run_seed, seed_range(options)))


def run_positional_command(run_seed: RunSeed) -> NoReturn:
    """The whole command line of a simulation that takes its seeds as the arguments `FIRST COUNT`."""
    parser = command_parser()
    parser.add_argument("first", type=int, help="begin with this seed")
    parser.add_argument("seeds", type=int, help="run this many")
    sys.exit(run_seeds(run_seed, seed_range(parser.parse_args()), replay="{seed} 1"))


def command_parser() -> argparse.ArgumentParser:
    """A parser without options, whose help is the docstring of the running command."""
    return argparse.ArgumentParser(
        prog=_command(),
        description=sys.modules["__main__"].__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )


def seed_parser(default_seeds: int) -> argparse.ArgumentParser:
    parser = command_parser()
    parser.add_argument("--first", type=int, default=0, help="begin with this seed")
    parser.add_argument("--seeds", type=int, default=default_seeds, help="run this many (default: %(default)s)")
    return parser


def seed_range(options: argparse.Namespace) -> range:
    return range(options.first, options.first + options.seeds)


def run_seeds(
    run_seed: RunSeed, seeds: Sequence[int], *, replay: str = REPLAY_OPTIONS, workers: int | None = None
) -> int:
    """Run all seeds, also after a failure, and return the exit status.

    `replay` has the command's arguments that repeat one seed, for which it has the placeholder `{seed}`.
    Without `workers`, the seeds run in this process. A single seed's failure is printed with its traceback.
    """
    began, totals, failed = time.monotonic(), Counter[str](), list[int]()
    results = _results(run_seed, seeds, workers)
    for done, (seed, result) in enumerate(zip(seeds, results, strict=True), start=1):
        if sys.stdout.isatty():
            print(ERASE_LINE, end="")  # The line has the progress bar.
        if isinstance(result, Failure):
            failed.append(seed)
            if len(seeds) == 1:
                print(result.traceback)
            print(f"seed {seed} failed: {result.summary}")
            print(f"replay it: {_command()} {replay.format(seed=seed)}", flush=True)
        else:
            totals += result
        if done < len(seeds):
            _show_progress(done, len(seeds), time.monotonic() - began)
    print(f"{len(seeds) - len(failed)} of {len(seeds)} seeds passed in {time.monotonic() - began:.0f} s")
    for name, number in totals.most_common():
        print(f"{number:>10,}  {name}")
    if failed:
        print("failed seeds:", *failed)
    return 1 if failed else 0


def _command() -> str:
    return f"python -m {sys.modules['__main__'].__spec__.name}"


def _results(run_seed: RunSeed, seeds: Sequence[int], workers: int | None) -> Iterator[Counter[str] | Failure]:
    attempt = partial(_attempt, run_seed)
    if workers is None:
        yield from map(attempt, seeds)
    else:
        with ProcessPoolExecutor(workers) as pool:
            yield from pool.map(attempt, seeds)


def _attempt(run_seed: RunSeed, seed: int) -> Counter[str] | Failure:
    try:
        return run_seed(seed) or Counter()
    except BaseException as error:  # A stray cancellation, and the soak's watchdog, are no `Exception`.
        if type(error) is KeyboardInterrupt:
            error.add_note(f"Seed {seed} was running.")
            raise
        summary = f"{type(error).__name__}: {error}"
        return Failure(summary[:MAX_SUMMARY_CHARACTERS], traceback.format_exc())


def _show_progress(done: int, total: int, seconds: float) -> None:
    seconds_left = seconds / done * (total - done)
    bar = "#" * (BAR_COLUMNS * done // total)
    line = f"[{bar:<{BAR_COLUMNS}}] {done}/{total} seeds, {seconds_left:.0f} s left"
    if sys.stdout.isatty():
        print(line, end="", flush=True)
    elif done % max(1, total // PROGRESS_LINES) == 0:
        print(line, flush=True)
