"""Which load `bench` runs, and how it cleans up. Doubles replace each step that needs a cluster."""

import signal
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv.client import PermissionDenied, Unavailable
from shardkv.shardctrler.shard_map import Config
from shardkv_addons.benchmark import workers
from shardkv_addons.benchmark.cli import bench
from shardkv_addons.benchmark.leftovers import Cleanup
from shardkv_addons.benchmark.results import Interval, RunResults
from shardkv_addons.benchmark.workers import MAX_CALLERS
from shardkv_ops.admin.api.calls import to_shard_map
from shardkv_ops.cli import interface
from shardkv_ops.cli.main import main


@pytest.fixture
def steps():
    names = ("run", "run_at_multiple", "delete_keys", "_restore_map", "_query_map", "_print_results")
    names += ("find_lookalike",)
    with mock.patch.multiple(bench, autospec=True, **dict.fromkeys(names, mock.DEFAULT)) as doubles:
        steps = SimpleNamespace(**doubles)
        steps._query_map.return_value = to_shard_map(Config())
        steps.find_lookalike.return_value = None
        steps.run.side_effect = begun_load()
        steps.run_at_multiple.return_value = results_of(), 100.0
        yield steps


def results_of(operations=1, cpu_seconds=(0.1,), **fields):
    """The results of a run of one second."""
    interval = Interval(**fields)
    interval.by_kind[0].add_all([0.001] * operations)
    return RunResults({0: interval}, seconds=1.0, cpu_seconds=dict(enumerate(cpu_seconds)))


def begun_load(error=None, **figures):
    """A load that writes a key, and then ends or raises `error`."""

    def run(job, on_loaded, on_interval):
        on_loaded(1)
        if error is not None:
            raise error
        return results_of(**figures)

    return run


def run_bench(*options):
    return CliRunner().invoke(main, ["bench", "--controllers", "c:1", *options], catch_exceptions=False)


@pytest.mark.parametrize(("options", "rate"), [((), None), (("--rate", "200"), 200)])
def test_a_plain_rate_is_in_operations_per_second(steps, options, rate):
    assert run_bench(*options).exit_code == 0
    assert not steps.run_at_multiple.called
    assert steps.run.call_args.args[0].plan.rate == rate


def test_a_rate_with_an_x_is_a_multiple_of_the_capacity(steps):
    assert run_bench("--rate", "5x").exit_code == 0
    multiple, job, *_ = steps.run_at_multiple.call_args.args
    assert (multiple, job.plan.rate) == (5, None) and not steps.run.called


@pytest.mark.parametrize(("limit", "suffix"), [(bench.MAX_RATE, ""), (bench.MAX_CAPACITY_MULTIPLE, "x")])
def test_each_kind_of_rate_has_its_own_limit(steps, limit, suffix):
    assert run_bench("--rate", f"{limit}{suffix}").exit_code == 0
    assert f"the limit is {limit}{suffix or ' a second'}" in run_bench("--rate", f"{limit + 1}{suffix}").stderr


@pytest.mark.parametrize(
    ("options", "callers"),
    [
        ("", 64),
        ("--rate 1", 64),
        ("--rate 100", 3000),
        ("--rate 100 --timeout 2", 200),
        ("--rate 100 --clients 64", 64),
        ("--rate 100000", MAX_CALLERS),
        ("--rate 100000 --blocking", 64),
        ("--rate 100000 --blocking --clients 200", 200),
    ],
)
def test_a_rate_sizes_the_callers_unless_they_are_given(steps, options, callers):
    assert run_bench(*options.split()).exit_code == 0
    assert steps.run.call_args.args[0].plan.callers == callers


@pytest.mark.parametrize(("options", "threads"), [("", workers.MAX_THREADS), ("--clients 64", 64)])
def test_a_stall_may_add_threads_unless_their_number_is_given(steps, options, threads):
    assert run_bench("--rate", "100", "--blocking", "--processes", "3", *options.split()).exit_code == 0
    plans = map(steps.run.call_args.args[0].plan_for, range(3))
    assert sum(plan.callers + plan.extra_threads for plan in plans) == threads


@pytest.mark.parametrize(
    ("rate", "backlog", "warns"), [(100, 100, False), (100, 101, True), (0.5, 1, False), (0.5, 2, True)]
)
def test_a_run_that_falls_behind_warns_even_if_it_catches_up(steps, rate, backlog, warns):
    results = results_of(backlog_growth=1)
    results.intervals |= {2: Interval(backlog_growth=-backlog), 1: Interval(backlog_growth=backlog - 1)}
    steps.run.side_effect = [results]
    assert (f"up to {backlog} operations waited" in run_bench("--rate", str(rate)).stderr) == warns


@pytest.mark.parametrize(("options", "callers"), [((), 6000), (("--blocking",), 64)])
def test_a_multiple_of_the_capacity_adds_tasks_but_no_threads(steps, options, callers):
    steps.run_at_multiple.side_effect = workers.run_at_multiple
    with mock.patch.object(workers, "run", return_value=results_of(operations=100)) as run:
        assert run_bench("--rate", "2x", *options).exit_code == 0
    assert run.call_args.args[0].plan.callers == steps._print_results.call_args.args[2] == callers


@pytest.mark.parametrize(
    ("options", "ended", "waiting"),
    [
        ("--rate 100", 900, None),
        ("--rate 100", 899, 101),
        ("--rate 100", 0, 1000),
        ("--rate 0.5", 4, None),
        ("--rate 0.5", 3, 2),
        ("--rate 2x", 1000, 1000),
        ("--rate 100 --seconds 4", 250, 150),
        ("--rate 100 --ops 500", 300, 200),
        ("--rate 1000 --ops 500", 300, 200),
        ("", 300, None),
    ],
)
def test_an_interrupted_run_counts_the_operations_of_a_stall(steps, options, ended, waiting):
    errors = ended // 10
    results = results_of(operations=0, errors=errors)
    results.intervals[0].by_kind[0].add_all([0.1] * (ended - errors))
    results.seconds, results.interrupted = 10.0, True
    steps.run.side_effect = [results]
    steps.run_at_multiple.return_value = results, 100.0
    result = run_bench(*options.split())
    assert result.exit_code == 130
    if waiting is None:
        assert "still waiting" not in result.stderr
    else:
        assert f"about {waiting:,} operations were still waiting" in result.stderr


def test_a_run_that_has_ended_by_itself_has_no_waiting_operations(steps):
    results = results_of(operations=100)
    results.seconds = 10.0
    steps.run.side_effect = [results]
    assert "still waiting" not in run_bench("--rate", "100").stderr


@pytest.mark.parametrize(
    ("options", "load"),
    [
        ("", "64 clients"),
        ("--rate 3000", "3,000 ops/s offered"),
        ("--rate 0.5", "0.5 ops/s offered"),
        ("--rate 2x", "200 ops/s offered"),
    ],
)
def test_the_title_of_a_plot_has_the_rate_or_else_the_clients(steps, tmp_path, options, load):
    with mock.patch.multiple(bench, plot=mock.DEFAULT, load_matplotlib=mock.DEFAULT) as doubles:
        assert run_bench("--plot", str(tmp_path / "run.svg"), *options.split()).exit_code == 0
    _, title, _ = doubles["plot"].call_args.args
    assert title == f"shardkv bench: workload put, {load}, 256-byte values"


@pytest.mark.parametrize(("count", "text"), [(0, "0 operations were"), (1, "1 operation was")])
def test_operations_that_never_began_are_always_counted_and_cause_a_warning(steps, count, text):
    steps.run.side_effect = begun_load(backlog_growth=count)
    result = run_bench("--rate", "10")
    assert result.exit_code == 0 and f"{text} due but never began" in result.stdout
    assert ("the rate was not reached" in result.stderr) == bool(count)


@pytest.mark.parametrize(("busiest", "warns"), [(0.9, False), (0.91, True)])
def test_a_busy_process_of_the_generator_causes_a_warning(steps, busiest, warns):
    steps.run.side_effect = begun_load(cpu_seconds=(0.5, busiest))
    result = run_bench("--processes", "2")
    assert f"busiest process used {busiest:.0%} of a core" in result.stdout
    assert ("raise --processes" in result.stderr) is warns


@pytest.mark.parametrize("rate", ["10", "5x"])
def test_a_run_that_has_measured_nothing_fails(steps, rate):
    steps.run.side_effect = begun_load(operations=0)
    steps.run_at_multiple.return_value = results_of(operations=0, errors=3, first_error="late"), 100.0
    result = run_bench("--rate", rate)
    assert result.exit_code == 1 and "nothing was measured" in result.stderr


def test_an_interval_is_a_multiple_of_half_a_second(steps):
    result = run_bench("--interval", "0.7")
    assert result.exit_code == 2 and "multiple of 0.5" in result.stderr and not steps.run.called


def test_a_run_names_the_command_that_deletes_its_keys(steps):
    result = run_bench("--keep", "a", "--prefix", "b c/")
    assert "`shardkv bench --clean a --prefix 'b c/' --controllers c:1`" in result.stderr


@pytest.mark.parametrize(
    "options",
    ["--user app --token-file file", "--secret-file file", "--tls-ca file --tls-cert file --tls-key file"],
)
def test_the_command_that_deletes_the_keys_has_the_connection_options(steps, tmp_path, monkeypatch, options):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    monkeypatch.setenv("SHARDKV_TLS_CRL", "file")  # A variable applies to the next command too.
    steps.delete_keys.side_effect = Unavailable("no reply")
    with mock.patch.multiple(interface, find_tls=mock.DEFAULT, find_login=mock.DEFAULT):
        result = run_bench(*options.split())
    assert result.stderr.count(f" --controllers c:1 {options}` deletes them") == 2


@pytest.mark.parametrize(
    ("cleanup", "status", "text"),
    [
        (Cleanup(deleted=2), 0, "deleted 2 keys of run a"),
        (Cleanup(), 0, "give the same --prefix"),
        (Cleanup(ambiguous=1, first_ambiguous=b"eu/a/1"), 1, "left 1 that may be an application's"),
    ],
)
def test_clean_generates_no_load_and_reports_what_it_has_left(steps, cleanup, status, text):
    with (
        mock.patch.object(interface.Invocation, "open_async_clerk"),
        mock.patch.object(bench, "remove_leftovers", return_value=cleanup),
    ):
        result = run_bench("--clean", "a", "--prefix", "b", "--keys", "5")
    assert result.exit_code == status and text in result.output and not steps.run.called
    assert result.stderr.count("is ignored") == 1 and "--keys is ignored with --clean" in result.stderr


def test_a_second_sigterm_does_not_interrupt_the_cleanup(steps):
    def terminate():
        signal.raise_signal(signal.SIGTERM)

    def load(job, on_loaded, on_interval):
        on_loaded(1)
        terminate()

    finished = []
    steps.run.side_effect = load
    steps._restore_map.side_effect = lambda *_: finished.append(terminate())
    assert run_bench().exit_code == 130
    assert steps.delete_keys.called and finished


@pytest.mark.parametrize("error", [None, PermissionDenied("no access")])
def test_keys_and_boundaries_are_removed_even_after_an_error(steps, error):
    steps.run.side_effect = begun_load(error)
    assert "are left" not in run_bench().stderr
    assert steps.delete_keys.called and steps._restore_map.called


def test_the_boundaries_stay_if_the_keys_cannot_be_deleted(steps):
    steps.delete_keys.side_effect = Unavailable("no reply")
    assert "are left: no reply" in run_bench().stderr
    assert not steps._restore_map.called


@pytest.mark.parametrize("has_begun", [False, True])
def test_an_unavailable_cluster_gets_no_cleanup_but_a_warning_if_it_may_have_keys(steps, has_begun):
    error = Unavailable("no reply")
    steps.run.side_effect = begun_load(error) if has_begun else error
    result = run_bench()
    assert result.exit_code == 3
    assert ("are left: the cluster does not answer" in result.stderr) is has_begun
    assert not steps.delete_keys.called and not steps._restore_map.called


def test_keep_leaves_the_keys_and_the_boundaries(steps):
    assert run_bench("--keep", "mine").exit_code == 0
    assert not steps.delete_keys.called and not steps._restore_map.called


@pytest.mark.parametrize(("option", "deletes"), [("--no-load", False), ("--load", True)])
def test_a_run_that_writes_nothing_deletes_nothing(steps, option, deletes):
    assert run_bench("--workload", "get", option).exit_code == 0
    assert steps.delete_keys.called is deletes and steps._restore_map.called


@pytest.mark.parametrize(
    ("options", "is_refused"),
    [
        ("--keep orders", True),
        ("--keep bench", True),
        ("--keep bench --no-name-check", False),
        ("--keep orders --workload get", True),
        ("--keep orders --workload get --no-load", False),
        ("--keep orders --key-shape user", False),
        ("", False),
    ],
)
def test_a_lookalike_stops_only_a_run_that_could_overwrite_its_table(steps, options, is_refused):
    steps.find_lookalike.return_value = b"eu/orders/000000000001"
    result = run_bench(*options.split())
    assert (result.exit_code, steps.run.called) == (int(is_refused), not is_refused)
    assert ("eu/orders/000000000001" in result.stderr) is is_refused
