"""A seed of any soak sends the same bytes at the same times, in any process and after any other seeds."""

import argparse
import os
import secrets
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from tests.check.sources import ROOT
from tests.sim import loop
from tests.sim.environment.network import SimNetwork
from tests.sim.soaks import trace_hashes

# These seeds need little CPU. That of `disaster` also runs an archiver and `put-back`. In that of `lane`,
# a transaction waits for several writes in different lanes.
SEEDS = {
    "main": 18,
    "backup": 0,
    "balance": 0,
    "disaster": 7007,
    "lane": 0,
    "lease": 0,
    "liveness": 1,
    "mirror": 0,
    "node": 0,
    "queue": 0,
    "raft": 0,
    "shared": 1,
    "strike": 1,
    "undo": 0,
    "users": 1,
    "verify": 0,
    "version": 1,
}


def test_every_soak_has_a_seed_that_is_repeated():
    files = [path for path in (ROOT / "tests").rglob("*soak.py") if not path.name.startswith("test_")]
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in files}
    assert set(trace_hashes.SOAKS.values()) == modules
    assert SEEDS.keys() == trace_hashes.SOAKS.keys()


def hashes_in_a_new_process(runs: list[str], hash_seed: str) -> dict[str, str]:
    command = [sys.executable, "-m", "tests.sim.soaks.trace_hashes", *runs]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    return dict(line.split() for line in output.splitlines())


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_seed_of_every_soak_repeats_byte_for_byte_in_another_process():
    """The orders are opposite, which reveals any state that one simulation leaves to the next."""
    runs = [f"{kind}:{seed}" for kind, seed in SEEDS.items()]
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(hashes_in_a_new_process, [runs, runs[::-1]], ["1", "2"])
    assert list(first) == runs
    assert first == second


def test_one_byte_of_a_message_changes_the_hash(monkeypatch):
    def hash_with(payload):
        async def deliver():
            SimNetwork(Random(0)).note_arrival("call", "a:1", "b:1", payload)

        monkeypatch.setattr("tests.sim.soaks.raft_soak.run_seed", lambda seed: loop.run(deliver()))
        return trace_hashes.hash_of("raft", 0)

    assert hash_with(b"a") == hash_with(b"a") != hash_with(b"b")


@pytest.mark.parametrize("draw", [lambda: Random().random(), secrets.token_hex, lambda: os.urandom(16)])
def test_the_random_numbers_of_commands_depend_only_on_the_seed(draw):
    async def draw_twice():
        return draw(), draw()

    numbers = loop.run(draw_twice(), seed=1)
    assert loop.run(draw_twice(), seed=1) == numbers
    assert len({*numbers, *loop.run(draw_twice(), seed=2), *loop.run(draw_twice())}) == 6


def test_a_run_with_a_seed_has_the_simulated_date():
    async def now():
        return time.time()

    assert loop.run(now(), seed=1) == loop.FIRST_DAY_NS / 1e9 < time.time()


def test_an_argument_names_one_seed_or_a_range_of_one_soak_or_all():
    assert trace_hashes.parse_runs("raft:3") == [("raft", 3)]
    assert trace_hashes.parse_runs("node:3-4") == [("node", 3), ("node", 4)]
    assert trace_hashes.parse_runs("all:3") == [(kind, 3) for kind in trace_hashes.SOAKS]
    for text in "unknown:3", "raft:4-3":
        with pytest.raises(argparse.ArgumentTypeError, match="names no seed"):
            trace_hashes.parse_runs(text)
