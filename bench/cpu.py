"""Measuring and limiting the CPU time of other processes. Limits use Linux control groups (cgroups)."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
# The kernel accepts no smaller quota. A small quota gives a short period, so that a throttled process behaves
# like one on a slow core, and not like one that stops for a long time.
QUOTA_MICROSECONDS = 1000


class CgroupUnavailable(Exception):
    """This user cannot limit the CPU of a process."""


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that all threads of a process have used, including time in the kernel."""
    return time.clock_gettime((~pid << 3) | 2)  # The clock id that clock_getcpuclockid(3) returns.


def becomes_idle(pids: Sequence[int], cores: float, sample_seconds: float, max_seconds: float) -> bool:
    """Wait until the processes use less than `cores` during one sample. Returns False if one has died."""
    deadline = time.monotonic() + max_seconds
    with suppress(OSError):
        while time.monotonic() < deadline:
            before = sum(map(cpu_seconds, pids))
            time.sleep(sample_seconds)
            if sum(map(cpu_seconds, pids)) - before < cores * sample_seconds:
                return True
    return False


def find_cgroup(root: Path = CGROUP_ROOT) -> Path:
    """Return the writable cgroup, v1 or v2, at or directly below `root` whose children can have CPU limits."""
    for directory in (root, root / "cpu", root / "cpu,cpuacct", root / "unified"):
        is_v1 = (directory / "cpu.cfs_quota_us").exists()
        if (is_v1 or _is_v2_parent(directory)) and os.access(directory, os.W_OK):
            return directory
    raise CgroupUnavailable(
        f"{root} has no writable cgroup with the cpu controller. Run as root, or give --cgroup a cgroup that "
        "is delegated to you. With cgroups v2, that cgroup must list cpu in cgroup.subtree_control and have no "
        "processes of its own: move them, including your shell, into a child cgroup first"
    )


def _is_v2_parent(directory: Path) -> bool:
    """Whether this is a v2 cgroup whose new children get the cpu controller and accept processes.

    A cgroup that enables cpu while it has processes, such as a container's root, becomes a threaded domain,
    whose new children accept none. The machine's root cgroup is exempt, and has no type.
    """
    controllers, kind = directory / "cgroup.subtree_control", directory / "cgroup.type"
    has_cpu = controllers.exists() and "cpu" in controllers.read_text().split()
    return has_cpu and (not kind.exists() or kind.read_text().strip() == "domain")


def limit_files(parent: Path, percent: float) -> dict[str, str]:
    """Return the files, with their content, that limit a child of `parent` to a percentage of one core."""
    period = round(QUOTA_MICROSECONDS * 100 / percent)
    if (parent / "cgroup.subtree_control").exists():
        return {"cpu.max": f"{QUOTA_MICROSECONDS} {period}"}
    return {"cpu.cfs_period_us": str(period), "cpu.cfs_quota_us": str(QUOTA_MICROSECONDS)}


@contextmanager
def cpu_limits(parent: Path, count: int, percent: float) -> Iterator[Sequence[Path]]:
    """Create `count` cgroups with a limit each. Their processes must have ended when the block ends."""
    with ExitStack() as stack:
        cgroups = [parent / f"shardkv-bench-{os.getpid()}-{number}" for number in range(count)]
        for cgroup in cgroups:
            try:
                cgroup.mkdir()
                stack.callback(cgroup.rmdir)
                for name, content in limit_files(parent, percent).items():
                    (cgroup / name).write_text(content)
            except OSError as error:
                raise CgroupUnavailable(f"cannot create the cgroup {cgroup}: {error.strerror}") from error
        yield cgroups


def add_process(cgroup: Path, pid: int) -> None:
    """Move all threads of a process into a cgroup."""
    try:
        (cgroup / "cgroup.procs").write_text(str(pid))
    except OSError as error:
        raise CgroupUnavailable(f"cannot move a process into the cgroup {cgroup}: {error.strerror}") from error
