"""The simulations' command line reports every failed seed, with a command that replays it."""

import asyncio
import runpy
import shlex
import sys
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest

from tests.sim import seeds
from tests.sim.soaks.soak import TookTooLong


@pytest.fixture
def example_command(monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", SimpleNamespace(name="example"))


def fail_if_odd(seed):
    assert seed % 2 == 0, "odd"
    return Counter(calls=seed)


@pytest.mark.usefixtures("example_command")
class TestRunSeeds:
    def test_seeds_that_pass_have_their_counts_added(self, capsys):
        assert seeds.run_seeds(fail_if_odd, [2, 4]) == 0
        output = capsys.readouterr().out
        assert "2 of 2 seeds passed" in output and " 6  calls\n" in output
        assert "replay" not in output

    def test_the_seeds_after_a_failure_run_too(self, capsys):
        assert seeds.run_seeds(fail_if_odd, range(5)) == 1
        output = capsys.readouterr().out
        assert "seed 1 failed: AssertionError: odd" in output
        assert "replay it: python -m example --first 3 --seeds 1\n" in output
        assert "3 of 5 seeds passed" in output and output.endswith("failed seeds: 1 3\n")
        assert "Traceback" not in output

    def test_a_single_seed_shows_its_traceback(self, capsys):
        assert seeds.run_seeds(fail_if_odd, [1]) == 1
        assert "in fail_if_odd" in capsys.readouterr().out

    @pytest.mark.parametrize("error", [asyncio.CancelledError, TookTooLong])
    def test_a_base_exception_fails_only_its_seed(self, capsys, error):
        assert seeds.run_seeds(mock.Mock(side_effect=[error, None]), [7, 8]) == 1
        assert capsys.readouterr().out.endswith("failed seeds: 7\n")

    def test_an_interrupt_ends_the_run_and_names_the_seed(self):
        with pytest.raises(KeyboardInterrupt, match="Seed 7 was running"):
            seeds.run_seeds(mock.Mock(side_effect=[KeyboardInterrupt, None]), [7, 8])


@pytest.mark.parametrize(("seeds_at_most", "expected"), [(100, [7, 8, 9]), (2, [7, 8])])
def test_no_seed_begins_after_the_time_budget(seeds_at_most, expected, capsys, monkeypatch):
    attempted = []
    monkeypatch.setattr(seeds, "time", SimpleNamespace(monotonic=lambda: 10.0 * len(attempted)))
    assert seeds.find_failed_seeds(attempted.append, range(7, 7 + seeds_at_most), "", budget_seconds=25) == []
    assert attempted == expected
    assert f"{len(expected)} of {len(expected)} seeds passed" in capsys.readouterr().out


SEEDS_7_AND_8 = "--first 7 --seeds 2"
COMMANDS = {
    "tests.majority.liveness.soak": SEEDS_7_AND_8,
    "tests.sim.soaks.balance_soak": SEEDS_7_AND_8,
    "tests.sim.coord_model": "2 7",
    "tests.sim.soaks.node_soak": f"{SEEDS_7_AND_8} --probes",
    "tests.sim.fenced_reads": SEEDS_7_AND_8,
    "tests.sim.raft_walk": "7 2",
    "tests.sim.snapshotting": SEEDS_7_AND_8,
    "tests.sim.table_moves": "2 7",
    "tests.sim.tx_walk": "--first 7 --walks 2",
}


@pytest.mark.costly
@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
@pytest.mark.parametrize("module", COMMANDS)
def test_the_printed_command_replays_the_failed_seed(module, capsys, monkeypatch):
    attempted = []

    def fail_seed_8(run_seed, seed):
        attempted.append(seed)
        return seeds.Failure("planted", "") if seed == 8 else Counter()

    def run(arguments):
        monkeypatch.setattr(sys, "argv", [module, *shlex.split(arguments)])
        with pytest.raises(SystemExit, match=r"^1$"):
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        _, _, rest = capsys.readouterr().out.partition(f"replay it: python -m {module} ")
        return rest.splitlines()[0]

    monkeypatch.setattr(seeds, "_attempt", fail_seed_8)
    replay = run(COMMANDS[module])
    assert run(replay) == replay
    assert attempted == [7, 8, 8]
    assert ("--probes" in replay) == ("--probes" in COMMANDS[module])
