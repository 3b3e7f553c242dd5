"""Takes one real group through its life: `python -m bench.life --gb 2`. It runs only on Linux.

The steps are a load in key order, random reads and writes, a kill, a new replica, a backup, a restore, a move
and the deletion of all data. After each, a scan checks the digest of all data. The group has one replica, the
default settings and a soft limit of 1,024 open files. The restore needs disk space for three times the data.

CPU time is per GB of all data. The "client" is the command or the clerk that performs the step. Memory and
files are the peaks of any one process. The waits are those of another client, which makes 20 calls per second.

With `--directory`, a failed or interrupted run keeps its data, and the same command continues at that step.
"""

import json
import resource
import shutil
from dataclasses import asdict, dataclass, field
from math import inf
from pathlib import Path

from bench.command import Command, absolute_path, positive
from bench.life.data import Dataset, Digest
from bench.life.meter import HEADER, measured
from bench.life.site import Site
from bench.life.steps import STEPS, Life
from shardkv.wire.util.files import replace_file

SOFT_FILE_LIMIT = 1024
PROGRESS_FILE = "progress.json"


@dataclass(slots=True)
class Progress:
    """The size of a run, and how far it has come."""

    gigabytes: float
    value_bytes: int
    finished_steps: int = 0
    digest: Digest = field(default_factory=Digest)

    @classmethod
    def load(cls, directory: Path) -> Progress:
        saved = json.loads((directory / PROGRESS_FILE).read_text())
        return cls(**saved | {"digest": Digest(**saved["digest"])})

    def save(self, directory: Path) -> None:
        replace_file(directory / PROGRESS_FILE, json.dumps(asdict(self)).encode())


def run(directory: Path, progress: Progress) -> None:
    """Run the remaining steps, and delete their files if all succeed."""
    site = Site(directory)
    dataset = Dataset(round(progress.gigabytes * 1e9), progress.value_bytes)
    life = Life(site, dataset, progress.digest)
    progress.save(directory)
    try:
        if progress.finished_steps:
            site.start()
        else:
            site.replace_cluster()
        print(HEADER, flush=True)
        for step in STEPS[progress.finished_steps :]:
            step.prepare(life)
            with measured(step.name, site, progress.gigabytes, step.admits_clients):
                step.run(life)
            progress.finished_steps += 1
            progress.digest = life.digest
            progress.save(directory)
    finally:
        site.cluster.stop_all()
    shutil.rmtree(site.cluster.directory)
    (directory / PROGRESS_FILE).unlink()
    print("All digests were correct.")


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--gb", type=float, default=2.0, help="the amount of data")
    command.add_argument("--value-bytes", type=positive, default=32_000, help="the size of the large values")
    command.add_argument("--directory", type=absolute_path, help="an empty directory, or that of a failed run")
    options = command.parse()
    if not 0 < options.gb < inf:
        command.error(f"--gb must be a positive number, not {options.gb:g}")
    directory = (options.directory or Path.cwd()).resolve()
    directory.mkdir(parents=True, exist_ok=True)
    progress = Progress(options.gb, options.value_bytes)
    if (directory / PROGRESS_FILE).exists():
        progress = Progress.load(directory)
    elif any(directory.iterdir()):
        command.error(f"{directory} has other files: choose an empty directory")
    if (progress.gigabytes, progress.value_bytes) != (options.gb, options.value_bytes):
        command.error(
            f"{directory} has a run of another size: "
            f"continue it with --gb {progress.gigabytes:g} --value-bytes {progress.value_bytes}"
        )
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(SOFT_FILE_LIMIT, hard_limit), hard_limit))
    run(directory, progress)


if __name__ == "__main__":
    main()
