"""Runs the soaks under coverage.py, and lists the branches of the replicated core that no seed has taken.

It takes the options of `run_soaks.py`. The measurements of all runs add up in `build/reach/`, until the
measured source changes. `--seeds 0` prints only the list.
"""

import hashlib
import json
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from coverage import Coverage

from tests.check.sources import ROOT
from tests.sim.seeds import RunSeed
from tests.sim.soaks.run_soaks import parse_options, report_failures, run_soaks

MEASUREMENTS = ROOT / "build/reach"
# The files of each part. These are real paths, because coverage.py resolves links such as `shardkv/raft`.
PARTS = {
    "raft/protocol/": ["raft/protocol/**/*.py"],
    "shardkv/state/": ["shardkv/state/**/*.py"],
    "shardkv/server/migration/": ["shardkv/server/migration/**/*.py"],
    "the controllers' state machine": [
        "shardctrler/machine.py",
        "shardctrler/history.py",
        "shardctrler/planner.py",
        "shardctrler/prepared_change.py",
        "shardctrler/shard_map.py",
        "shardctrler/access/accounts.py",
        "shardctrler/balance/state.py",
        "shardctrler/nodes/state.py",
    ],
}


def files_of(patterns: Sequence[str]) -> list[Path]:
    files = []
    for pattern in patterns:
        found = sorted(ROOT.glob(pattern))
        assert found, f"no file matches {pattern}"
        files += found
    return files


def folder_for(files: Sequence[Path]) -> Path:
    """Measurements consist of line numbers, so each version of the source has a folder of its own."""
    digest = hashlib.blake2b(digest_size=8)
    for file in files:
        digest.update(bytes(file) + file.read_bytes())
    return MEASUREMENTS / digest.hexdigest()


@cache
def _tracer(folder: Path, files: tuple[Path, ...]) -> Coverage:
    """The one tracer of a worker process, which has a data file of its own."""
    include = [str(file) for file in files]
    tracer = Coverage(str(folder / "data"), data_suffix=True, branch=True, include=include, config_file=False)
    tracer.set_option("run:disable_warnings", ["no-data-collected"])
    return tracer


def run_traced(folder: Path, files: tuple[Path, ...], run_seed: RunSeed, seed: int) -> Counter[str] | None:
    tracer = _tracer(folder, files)
    try:
        with tracer.collect():
            return run_seed(seed)
    finally:
        tracer.save()  # A worker process ends without running any exit handler.


def functions_by_file(folder: Path, files: Sequence[Path]) -> dict[Path, dict[str, Any]]:
    """Combine all measurements, and return coverage.py's report on each function of each file."""
    combined = Coverage(data_file=None, branch=True, config_file=False)
    combined.combine([str(path) for path in folder.glob("data.*")], keep=True)
    combined.get_data().add_arcs({str(file): [] for file in files})  # Some files may never have run.
    with TemporaryDirectory() as directory:
        path = Path(directory) / "report.json"
        combined.json_report([str(file) for file in files], outfile=str(path))
        reports = json.loads(path.read_text())["files"]
    return {Path(name).resolve(): report["functions"] for name, report in reports.items()}


def describe_missing(file: Path, functions: Mapping[str, Any]) -> Iterator[str]:
    """Yield two lines for each branch that was not taken: where it begins, and where it leads."""
    source = file.read_text().splitlines()
    missing = [(*branch, name) for name, report in functions.items() for branch in report["missing_branches"]]
    for line, target, name in sorted(missing):
        yield f"{file.relative_to(ROOT)}:{line} {name}: {source[line - 1].strip()}"
        # coverage.py gives the exit of a function a negative number.
        yield f"    never to {target}: {source[target - 1].strip()}" if target > 0 else "    never to the exit"


def print_report(folder: Path, parts: Mapping[str, Sequence[Path]]) -> None:
    reports = functions_by_file(folder, [file for files in parts.values() for file in files])
    taken, total = Counter[str](), Counter[str]()
    print("==== branches that no seed has taken")
    for part, files in parts.items():
        for file in files:
            # The code outside of functions has the empty name. It runs at the import, which is not traced.
            functions = {name: report for name, report in reports[file].items() if name}
            for line in describe_missing(file, functions):
                print(line)
            taken[part] += sum(report["summary"]["covered_branches"] for report in functions.values())
            total[part] += sum(report["summary"]["num_branches"] for report in functions.values())
    print("==== branches taken")
    rows = [(part, taken[part], total[part]) for part in parts]
    for name, count, of in [*rows, ("all", taken.total(), total.total())]:
        print(f"{count:>6,} of {of:>5,}  {count / of:6.1%}  {name}")


def main() -> int:
    options = parse_options()
    parts = {part: files_of(patterns) for part, patterns in PARTS.items()}
    files = tuple(file for files in parts.values() for file in files)
    folder = folder_for(files)
    failures = run_soaks(options, wrap=lambda run_seed: partial(run_traced, folder, files, run_seed))
    print_report(folder, parts)
    return report_failures(failures)


if __name__ == "__main__":
    sys.exit(main())
