"""`make sim-soak` runs every soak, goes on after any failure, and names the failures at the end."""

import os
import sys
from types import SimpleNamespace

import pytest

from tests.sim.soaks import run_soaks, trace_hashes
from tests.sim.soaks.run_soaks import Soak


def run_seed(seed):
    """With this function, this module is a soak."""
    if seed == 100:
        os._exit(1)
    assert seed not in (7, 9), "planted"


@pytest.fixture
def options_of(monkeypatch):
    def parse(arguments):
        monkeypatch.setattr(sys.modules["__main__"], "__spec__", SimpleNamespace(name="example"))
        monkeypatch.setattr(sys, "argv", ["example", *arguments.split()])
        return run_soaks.parse_options()

    return parse


@pytest.fixture
def run(options_of, monkeypatch, capsys):
    """Return the exit status and the output of the command, for the soaks `one` and `two`."""

    def run(arguments, first_module=__name__):
        monkeypatch.setattr(run_soaks, "SOAKS", {"one": Soak(first_module), "two": Soak(__name__, "{seed} 1")})
        status = run_soaks.report_failures(run_soaks.run_soaks(options_of(arguments)))
        return status, capsys.readouterr().out

    return run


def test_every_soak_of_a_whole_cluster_is_run():
    modules = {soak.module for soak in run_soaks.SOAKS.values()}
    assert modules >= set(trace_hashes.SOAKS.values()) - {"tests.sim.soaks.raft_soak"}


@pytest.mark.parametrize(
    ("arguments", "seeds"),
    [("", run_soaks.DEFAULT_SEEDS), ("--seconds 5", run_soaks.ENDLESS_SEEDS), ("--seconds 5 --seeds 3", 3)],
)
def test_a_time_budget_lifts_only_the_default_number_of_seeds(options_of, arguments, seeds):
    assert options_of(arguments).seeds == seeds


@pytest.mark.processes
class TestWithWorkers:
    def test_the_failed_seeds_of_all_soaks_are_named_at_the_end(self, run):
        status, output = run("--first 6 --seeds 5")
        assert status == 1 and output.endswith("one: 7 9\ntwo: 7 9\n")
        assert output.count("3 of 5 seeds passed") == 2
        assert f"replay it: python -m {__name__} 9 1\n" in output

    def test_a_chosen_soak_ends_with_its_time_budget(self, run):
        status, output = run("--first 1000 --seconds 0.1 --only two")
        assert status == 0 and "==== two" in output and "==== one" not in output

    def test_the_death_of_a_worker_ends_only_its_soak(self, run):
        status, output = run("--first 99 --seeds 5 --workers 1")
        assert status == 1 and output.endswith("one: 100\ntwo: 100\n")

    def test_a_soak_that_cannot_be_imported_fails_alone(self, run):
        status, output = run("--seeds 2", first_module="tests.sim.missing")
        assert status == 1 and "2 of 2 seeds passed" in output
        assert output.endswith("one: it cannot be imported\n")
