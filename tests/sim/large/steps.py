"""Measures the real CPU time of each step, which is one callback on the event loop of a simulated process."""

import asyncio
from collections import Counter
from time import process_time

from tests.sim.loop import CURRENT, Host

MIN_NAMED_SECONDS = 0.001  # Shorter steps count only towards the total.


class StepTimer:
    def __init__(self):
        self.longest = Counter[str]()  # The seconds of the longest step with each name.
        self.seconds: dict[Host, float] = {}  # The total of each watched process.
        # While this is set, a step also takes its CPU time in virtual time, so the run is not repeatable.
        self.is_charging = False
        asyncio.get_running_loop().run_step = self._run_step

    def watch(self, host: Host) -> None:
        self.seconds[host] = 0.0

    def reset(self) -> None:
        self.longest = Counter()
        self.seconds = dict.fromkeys(self.seconds, 0.0)

    def _run_step(self, context, callback, *arguments):
        host = context.get(CURRENT)
        if host not in self.seconds:
            context.run(callback, *arguments)
            return
        began = process_time()
        context.run(callback, *arguments)
        seconds = process_time() - began
        self.seconds[host] += seconds
        if seconds >= MIN_NAMED_SECONDS:
            name = _name_of(callback)
            self.longest[name] = max(self.longest[name], seconds)
        if self.is_charging:
            host.work(seconds)


def _name_of(callback) -> str:
    task = getattr(callback, "__self__", None)
    if isinstance(task, asyncio.Task):
        if not task.get_name().startswith("Task-"):
            return task.get_name()
        callback = task.get_coro()
    return getattr(callback, "__qualname__", repr(callback)).rpartition("<locals>.")[2]
