"""Count the work of a lone put at each replica of a group: `python -m bench.put_cost [REVISION]`.

The counts are Python's calls and bytecodes, context switches, and system calls (if `strace` is installed). All
are means, which include the work of timers. The first two do not depend on the machine or its load
(`put_work.py`). The others depend on them far less than times do.

`--guard` counts only Python's work, for REVISION and for the working tree. It fails if the tree needs more than
`MAX_CALLS` calls, or over 2 % more calls or bytecodes than REVISION.
"""

import json
import shutil
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.command import Command, positive, revision
from bench.pair_load import cpu_ns
from bench.pairs import ROOT, Load, code_of, measure, run, side_of
from bench.put_work import ROLES

# The Python calls that the three replicas together may make for a put. Lower this after a gain.
MAX_CALLS = 545
MAX_GROWTH = 1.02

Work = dict[str, dict[str, Counter[str]]]  # The counts per put, by unit, role and function.


def context_switches(pid: int) -> Counter[str]:
    """How often the threads of a process have gone to sleep, and so have been woken."""
    counts: Counter[str] = Counter()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        switches = (thread / "status").read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0]
        counts["event loop" if thread.name == str(pid) else "other threads"] += int(switches)
    return counts


def count_wake_ups(pids: list[int], put: Callable[[], object]) -> list[Counter[str]]:
    before = [context_switches(pid) for pid in pids]
    put()
    return [context_switches(pid) - earlier for pid, earlier in zip(pids, before, strict=True)]


def count_system_calls(pids: list[int], put: Callable[[], object], directory: Path) -> list[Counter[str]]:
    if shutil.which("strace") is None:
        return [Counter() for _ in pids]
    paths = [directory / f"{pid}.strace" for pid in pids]
    command = ["strace", "-f", "-c", "-U", "name,calls", "-o"]
    tracers = [
        subprocess.Popen([*command, path, "-p", str(pid)], stderr=subprocess.PIPE)
        for pid, path in zip(pids, paths, strict=True)
    ]
    try:
        for tracer in tracers:
            assert tracer.stderr is not None
            if b"attached" not in (line := tracer.stderr.readline()):
                raise SystemExit(line.decode())
        put()
    finally:
        for tracer in tracers:
            tracer.send_signal(signal.SIGINT)
            tracer.communicate()
    tables = [map(str.split, path.read_text().splitlines()[2:-2]) for path in paths]
    return [Counter({name: int(calls) for name, calls in table}) for table in tables]


def count_python(revision: str | None) -> Work:
    with code_of(revision) as code, tempfile.TemporaryDirectory(prefix="shardkv-put-cost-") as directory:
        work = json.loads(run(code, str(ROOT / "bench" / "put_work.py"), directory))
    return {unit: {role: Counter(counts) for role, counts in roles.items()} for unit, roles in work.items()}


def count_kernel(revision: str | None, puts: int) -> Work:
    """Count the wake-ups and system calls of real processes."""
    with (
        code_of(revision) as code,
        tempfile.TemporaryDirectory(prefix="shardkv-put-cost-") as directory,
        side_of(code) as side,
    ):
        put = partial(measure, side, Load("put", 1, puts))
        put()  # Warm up.
        assert isinstance(side.args, list)
        pids = json.loads(side.args[-1])[1]
        cpu_before = [cpu_ns([pid]) for pid in pids]
        wake_ups = count_wake_ups(pids, put)
        cpu = [cpu_ns([pid]) - before for pid, before in zip(pids, cpu_before, strict=True)]
        system_calls = count_system_calls(pids, put, Path(directory))
    busiest_first = sorted(range(len(pids)), key=cpu.__getitem__, reverse=True)
    return {
        unit: {
            role: Counter({item: count / puts for item, count in counts[replica].items()})
            for role, replica in zip(ROLES, busiest_first, strict=True)
        }
        for unit, counts in (("wake-ups", wake_ups), ("system calls", system_calls))
    }


def total_of(work: Work, unit: str) -> float:
    return sum(counts.total() for counts in work[unit].values())


def guard(before: Work, after: Work) -> None:
    """Print both revisions' totals, and exit with an error if the work has grown."""
    failures = []
    for unit in after:
        old, new = total_of(before, unit), total_of(after, unit)
        print(f"{unit:>9} per put: {old:>8,.0f} → {new:>8,.0f} {new / old:>6.3f}")
        if new > MAX_GROWTH * old:
            failures.append(f"the servers' {unit} for a put have grown by {new / old - 1:.0%}")
    if (calls := total_of(after, "calls")) > MAX_CALLS:
        failures.append(f"the servers make {calls:.0f} calls for a put, more than {MAX_CALLS}")
    if failures:
        raise SystemExit(f"{'; '.join(failures)}: `python -m bench.put_cost` shows where")


def show(work: Work, top: int) -> None:
    for unit, roles in work.items():
        print(f"{total_of(work, unit):,.1f} {unit} per put")
        for role, counts in roles.items():
            print(f"  {role}: {counts.total():,.1f}")
            for item, count in counts.most_common(top):
                print(f"{count:>12,.1f} {item}")


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("revision", nargs="?", type=revision, help="by default the working tree")
    parser.add_argument("--puts", type=positive, default=300, help="for wake-ups and system calls")
    parser.add_argument("--top", type=positive, default=8, help="list so many of the largest items")
    parser.add_argument("--guard", action="store_true", help="compare the working tree with the revision")
    options = parser.parse()
    if not options.guard:
        show(count_python(options.revision) | count_kernel(options.revision, options.puts), options.top)
    elif options.revision is None:
        parser.error("--guard needs a revision, as in `HEAD --guard`")
    else:
        guard(count_python(options.revision), count_python(None))


if __name__ == "__main__":
    main()
