"""Lets a replica run under a limit on its virtual memory (`ulimit -v` or `-d`), or explains why it cannot.

RocksDB aborts the process when an allocation fails, without naming the cause. So the limit is checked at
startup.
"""

import ctypes
import logging
import resource
from typing import NamedTuple

from shardkv_ops.process.directory.identity import CannotStart

log = logging.getLogger("shardkv.process.serving.address_space")

# A group replica peaks at about 500 MiB under sustained large writes, and a controller at about 150 MiB.
RECOMMENDED_GROUP_MIB = 768
RECOMMENDED_CONTROLLER_MIB = 384
M_ARENA_MAX = -8  # A parameter of glibc's `mallopt`.


class MemoryLimit(NamedTuple):
    """A kind of limit. Its minimums must not exclude a deployment that runs with an earlier version."""

    setting: str
    min_group_mib: int
    min_controller_mib: int


# `ulimit -d` counts only writable memory, so the same process needs much less of it.
LIMITS = {
    resource.RLIMIT_AS: MemoryLimit("`ulimit -v`, `LimitAS=`", 512, 256),
    resource.RLIMIT_DATA: MemoryLimit("`ulimit -d`, `LimitDATA=`", 200, 80),
}


def fit_address_space(is_controller: bool) -> None:
    """Call this before any thread starts. Raises CannotStart if a limit is too low."""
    recommended = RECOMMENDED_CONTROLLER_MIB if is_controller else RECOMMENDED_GROUP_MIB
    for kind, (setting, min_group_mib, min_controller_mib) in LIMITS.items():
        limit, _ = resource.getrlimit(kind)
        if limit == resource.RLIM_INFINITY:
            continue
        described = f"virtual memory is limited to {limit >> 20} MiB ({setting})"
        needed = min_controller_mib if is_controller else min_group_mib
        if limit >> 20 < needed:
            role = "a controller" if is_controller else "a replica of a group"
            raise CannotStart(f"{described}, but {role} needs at least {needed} MiB: raise the limit")
        advice = f" to at least {recommended} MiB" if limit >> 20 < recommended else ""
        log.warning("%s: if this process aborts, raise the limit%s", described, advice)
        _use_one_malloc_arena()


def _use_one_malloc_arena() -> None:
    """glibc reserves 64 MiB of address space for each thread that allocates, which would use up the limit."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(M_ARENA_MAX, 1)
