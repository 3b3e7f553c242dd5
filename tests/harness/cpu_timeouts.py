"""A pytest plugin that counts the timeout of a computing test in CPU time, so a busy machine cannot fail it.

Simulations only compute, so their wall time says nothing about the product. When pytest-timeout's alarm comes,
a test may go on if it is still computing and has used less CPU time than its timeout. A test that waits, for
example in a deadlock, fails at the alarm as usual. So does a test with the mark `processes`.
"""

import signal
from time import process_time

import pytest

MIN_CPU_SHARE = 0.05  # A test that has used less of a core than this since the last alarm is waiting.


class CpuBudget:
    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._period = timeout  # The wall time between the last alarm and the next.
        self._used = 0.0

    def extension(self, used: float) -> float | None:
        """The seconds until the next alarm after `used` seconds of CPU, or None if the test has timed out."""
        is_computing = used - self._used >= MIN_CPU_SHARE * self._period
        if used >= self._timeout or not is_computing:
            return None
        self._used = used
        # In a very short period, even a computing test may get no CPU.
        self._period = max(self._timeout - used, self._timeout / 10)
        return self._period


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item, settings):
    result = yield
    fail = signal.getsignal(signal.SIGALRM)
    if item.get_closest_marker("processes") or not callable(fail):
        return result
    budget = CpuBudget(settings.timeout)
    began = process_time()

    def on_alarm(number, frame) -> None:
        seconds = budget.extension(process_time() - began)
        if seconds is None:
            fail(number, frame)
        else:
            signal.setitimer(signal.ITIMER_REAL, seconds)

    signal.signal(signal.SIGALRM, on_alarm)
    return result
