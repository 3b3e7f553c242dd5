"""The cache of examples/cache.py: one caller loads, and the others wait for the value."""

import runpy
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv.testing import ThrowawayCluster
from tests.check.sources import ROOT

pytestmark = pytest.mark.processes

CALLERS = 30


@pytest.mark.parametrize("failures", [0, 1])
def test_one_caller_loads_and_the_others_take_no_lock(shardkv_cluster: ThrowawayCluster, failures: int) -> None:
    recipe = runpy.run_path(str(ROOT / "examples/cache.py"))
    with shardkv_cluster.clerk() as clerk:
        loads, watching, watch = [], threading.Semaphore(0), clerk.watch
        clerk.watch = lambda **span: watching.release() or watch(**span)

        def load(key: str) -> bytes:
            loads.append(key)
            for _ in range(CALLERS - 1 if len(loads) == 1 else 0):
                assert watching.acquire(timeout=15), "the others wait for the value"
            if len(loads) <= failures:
                raise ConnectionError("the database is down")
            return b"loaded"

        with ThreadPoolExecutor(CALLERS) as threads:
            calls = [threads.submit(recipe["cached"], clerk, "page/2", load) for _ in range(CALLERS)]
        assert [call.result() for call in calls if not call.exception()] == [b"loaded"] * (CALLERS - failures)
        assert len(loads) == 1 + failures
    shardkv_cluster.clear()
