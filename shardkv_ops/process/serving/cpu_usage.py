"""The CPU usage of this machine, so that the balancer moves no load between groups that share their CPUs."""

import os
from hashlib import blake2b
from pathlib import Path

STAT = Path("/proc/stat")
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class CpuSampler:
    """Samples the machine's CPU usage from /proc. Outside Linux, the machine's id is 0, which means unknown."""

    def __init__(self) -> None:
        try:
            self._machine = int.from_bytes(blake2b(BOOT_ID.read_bytes(), digest_size=8).digest(), "big")
        except OSError:
            self._machine = 0
        self._before = self._times()

    def sample(self) -> tuple[int, int, int]:
        """The machine's id, the percentage of all CPUs' time that was used since the last sample, and the
        number of CPUs.
        """
        idle_before, total_before = self._before
        idle_now, total_now = self._before = self._times()
        idle_ticks = idle_now - idle_before
        total_ticks = total_now - total_before
        busy_percent = round(100 * (1 - idle_ticks / total_ticks)) if total_ticks > 0 else 0
        return self._machine, busy_percent, os.cpu_count() or 0

    def _times(self) -> tuple[int, int]:
        """The idle and the total CPU time since boot, in the kernel's ticks."""
        try:
            all_cpus = STAT.read_text().split("\n", 1)[0]
            # The label is followed by user, nice, system, idle, iowait, irq, softirq and steal.
            ticks = [int(each) for each in all_cpus.split()[1:9]]
        except OSError, ValueError:
            return 0, 0
        idle_and_iowait = ticks[3:5]
        return sum(idle_and_iowait), sum(ticks)
