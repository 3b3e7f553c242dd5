"""The ports and the processes that a real node has on this machine."""

from contextlib import suppress

import psutil

PORTS = 23  # A node with one slot has this many.
PORTS_PER_SLOT = 4


def has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def kill_with_children(pid):
    process = psutil.Process(pid)
    for each in [*process.children(recursive=True), process][::-1]:
        with suppress(psutil.NoSuchProcess):
            each.kill()
