"""Plants a seeded sample of small bugs in the source, and reports those that no test finds."""

import argparse
import fcntl
import os
import re
import signal
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from random import Random

from scripts.mutate.coverage import FileCoverage, Record, up_to_date_records
from scripts.mutate.trials import Case, Test, judge
from scripts.mutate.workspace import ROOT, Source, git, is_source, update_copy
from scripts.unasync import MADE

COPY = ROOT / "build" / "mutate" / "copy"
HUNK = re.compile(r"@@ \S+ \+(\d+)(?:,(\d+))? @@")


@dataclass(frozen=True, order=True)
class Mutant:
    path: str
    line: int
    number: int
    change: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.change}"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m scripts.mutate", description=__doc__)
    add = parser.add_argument
    add("--base", metavar="COMMIT", help="Mutate only the lines that have changed since this commit.")
    add("--files", nargs="+", type=checkout_path, help="Mutate only these files and folders.")
    add("--mutants", type=positive, default=200, help="The size of the sample (default: 200).")
    add("--seed", type=int, default=1, help="The seed of the sample (default: 1).")
    add(
        "--tests",
        nargs="+",
        type=checkout_path,
        default=["tests"],
        help="Use only these test files or folders.",
    )
    add("--seconds", type=positive, default=60, help="The max test time for one mutant (default: 60).")
    add(
        "--jobs",
        type=positive,
        default=os.cpu_count(),
        help="The number of parallel tests (default: the cores).",
    )
    add(
        "--tests-for", metavar="FILE", type=checkout_path, help="Only list the tests that run this source file."
    )
    arguments = parser.parse_args()
    if not (arguments.base or arguments.files or arguments.tests_for):
        parser.error("choose the lines to mutate with --base (BASE= for make), --files (FILES=) or both")
    return arguments


def checkout_path(text: str) -> str:
    path = Path(text).resolve()
    if not path.exists() or not path.is_relative_to(ROOT):
        raise argparse.ArgumentTypeError(f"the checkout has no file or folder {text}")
    return path.relative_to(ROOT).as_posix()


def positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def changed_lines(base: str) -> dict[str, set[int]]:
    """The lines of the working tree that differ from a commit. A file that has only moved has none."""
    changed: dict[str, set[int]] = {}
    options = ["--unified=0", "--find-renames", "--no-prefix", "--no-color", "--no-ext-diff"]
    lines: set[int] = set()
    for line in git("diff", *options, f"{base}^{{commit}}", "--", "*.py").split("\n"):
        if line.startswith("+++ "):
            lines = changed.setdefault(line.removeprefix("+++ "), set())
        elif hunk := HUNK.match(line):
            first, count = int(hunk[1]), int(hunk[2] or 1)
            lines.update(range(first, first + count))
    for path in git("ls-files", "--others", "--exclude-standard", "*.py").splitlines():
        changed[path] = set(range(1, (ROOT / path).read_bytes().count(b"\n") + 2))
    return changed


def candidates(paths: list[str], base: str | None, files: list[str] | None) -> list[Mutant]:
    changed = changed_lines(base) if base else None
    found = []
    for path in filter(is_source, paths):
        is_chosen = files is None or any(map(Path(path).is_relative_to, files))
        if not is_chosen or (changed is not None and path not in changed):
            continue
        for number, mutation in enumerate(Source(COPY, path).mutations):
            if changed is None or not changed[path].isdisjoint(mutation.lines):
                found.append(Mutant(path, mutation.lines[0], number, mutation.describe()))
    return found


def within_budget(records: list[Record], seconds: float) -> tuple[Test, ...]:
    """The first test, and the further ones that fit into the time."""
    tests: list[Test] = []
    for record in records:
        if record.seconds <= seconds or not tests:
            tests.append(Test(record.test, record.seconds))
            seconds -= record.seconds
    return tuple(tests)


def test_sample(sample: list[Mutant], records: list[Record], seconds: int, jobs: int) -> None:
    """Print the survivors as they are found, and then the summary."""
    coverage = {path: FileCoverage(records, path) for path in {mutant.path for mutant in sample}}
    covering = {mutant: coverage[mutant.path].tests_for(mutant.number) for mutant in sample}
    reached = [mutant for mutant in sample if covering[mutant]]
    unreached = [mutant for mutant in sample if not covering[mutant]]
    print(f"\nNo test reaches these {len(unreached)} mutants:", *unreached, sep="\n  ")
    print(f"\nSurvivors among the other {len(reached)}:", flush=True)
    cases = [Case(each.path, each.number, within_budget(covering[each], seconds)) for each in reached]
    caught = 0
    for position, catcher in judge(COPY, cases, jobs):
        if catcher:
            caught += 1
            continue
        mutant, tried = reached[position], len(cases[position].tests)
        remark = (
            f" (time for {tried} of {len(covering[mutant])} tests)" if tried < len(covering[mutant]) else ""
        )
        print(f"  {mutant}{remark}", flush=True)
    print(f"\nNot reached: {share(len(unreached), len(sample))}.")
    print(f"Caught, where a test reaches them: {share(caught, len(reached))}.")


def share(part: int, whole: int) -> str:
    return f"{part} of {whole} mutants ({100 * part / whole:.1f} %)" if whole else "0 of 0 mutants"


def print_tests_for(path: str, records: list[Record]) -> None:
    covering = FileCoverage(records, path).records
    if not covering:
        print(f"No test runs {path}.")
    for file, count in Counter(record.file for record in covering).items():  # The nearest tests come first.
        print(f"{count:5} in {file}")


def main() -> None:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # This runs the cleanup, as Ctrl-C does.
    signal.signal(signal.SIGHUP, lambda *_: sys.exit("terminated"))
    COPY.mkdir(parents=True, exist_ok=True)
    with COPY.with_name("lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run is using {COPY.parent}: wait until it has ended")
        paths = update_copy(COPY)
        if arguments.tests_for:
            originals = {generated: original for original, generated in MADE.items()}
            path = originals.get(arguments.tests_for, arguments.tests_for)
            if not is_source(path):
                sys.exit(f"{path} is not a hand-written Python file of the product")
            print_tests_for(path, up_to_date_records(COPY, paths, arguments.tests, arguments.jobs))
            return
        found = candidates(paths, arguments.base, arguments.files)
        if not found:
            print("The chosen lines have no mutants.")
            return
        sample = sorted(Random(arguments.seed).sample(found, min(arguments.mutants, len(found))))
        print(f"Testing {len(sample)} of {len(found)} mutants, with the seed {arguments.seed}.", flush=True)
        records = up_to_date_records(COPY, paths, arguments.tests, arguments.jobs)
        test_sample(sample, records, arguments.seconds, arguments.jobs)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interrupted")
