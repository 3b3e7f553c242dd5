"""`python -m bench.life` runs those steps that start no further process, and its digest finds a wrong value."""

import subprocess
import sys

import pytest

from bench.life.data import Dataset, Digest, WrongData
from tests.check.sources import ROOT
from tests.sim.world import World, in_world

SHORT_LIFE = """
from bench.life import __main__ as life
life.STEPS = life.STEPS[:4] + life.STEPS[-2:]
life.main()
"""


@pytest.mark.processes
def test_the_benchmark_prints_a_row_for_each_step_and_leaves_no_files(tmp_path):
    command = [sys.executable, "-c", SHORT_LIFE, "--gb", "0.002", "--directory", str(tmp_path)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as benchmark:
        try:
            output, _ = benchmark.communicate()
        finally:
            benchmark.terminate()  # Unlike SIGKILL, this lets it stop its servers.
    assert benchmark.returncode == 0
    _, _, *rows, verdict = output.splitlines()
    assert [row.split()[0] for row in rows] == ["load", "digest", "reads", "digest", "deletion", "digest"]
    assert verdict == "All digests were correct."
    assert not list(tmp_path.iterdir())


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_check_finds_a_lost_ttl_and_a_changed_value(world: World):
    clerk, dataset, digest = world.clerk(), Dataset(100, 100), Digest()
    await dataset.load(clerk, digest)
    large, small = [key async for key in clerk.scan(keys_only=True)]
    await clerk.expire(small, None)
    with pytest.raises(WrongData, match="has lost its TTL"):
        await dataset.check(clerk, digest)
    await clerk.put(large, bytes(100))
    with pytest.raises(WrongData, match="a scan of all data found"):
        await dataset.check(clerk, digest)
