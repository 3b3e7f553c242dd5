"""Lets a replica run under a limit on its virtual memory (`ulimit -v` or `-d`), or explains why it cannot.

RocksDB aborts the process when an allocation fails, without naming the cause. So the limit is checked at
startup.
"""

from __future__ import annotations

import ctypes
import logging
import resource

from shardkv.process.identity import CannotStart

log = logging.getLogger(__name__)

# A group replica peaks at about 500 MiB under sustained large writes, and a controller at about 150 MiB.
MIN_GROUP_BYTES = 768 << 20
MIN_CONTROLLER_BYTES = 384 << 20
LIMITS = {resource.RLIMIT_AS: "`ulimit -v`, `LimitAS=`", resource.RLIMIT_DATA: "`ulimit -d`, `LimitDATA=`"}
M_ARENA_MAX = -8  # A parameter of glibc's `mallopt`.


def fit_address_space(is_controller: bool) -> None:
    """Call this before any thread starts. Raises CannotStart if a limit is too low."""
    needed = MIN_CONTROLLER_BYTES if is_controller else MIN_GROUP_BYTES
    for kind, setting in LIMITS.items():
        limit, _ = resource.getrlimit(kind)
        if limit == resource.RLIM_INFINITY:
            continue
        described = f"virtual memory is limited to {limit >> 20} MiB ({setting})"
        if limit < needed:
            role = "a controller" if is_controller else "a replica of a group"
            raise CannotStart(f"{described}, but {role} needs at least {needed >> 20} MiB: raise the limit")
        log.warning("%s: if this process aborts under load, raise the limit", described)
        _use_one_malloc_arena()


def _use_one_malloc_arena() -> None:
    """glibc reserves 64 MiB of address space for each thread that allocates, which would use up the limit."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(M_ARENA_MAX, 1)
