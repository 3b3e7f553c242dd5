"""The benchmark of application patterns counts what callers complete, and its guard tells faults from noise."""

import asyncio
import shutil
import subprocess
import sys
from unittest.mock import Mock

import pytest

from bench.patterns import stores
from bench.patterns.cells import CLERK, KEY_COUNTS, PATTERNS, REDIS, Cell, Result, select_cells
from bench.patterns.load import MAX_COUNT_SECONDS, Callers
from bench.patterns.redis_callers import Connection, ErrorReply
from bench.patterns.verdict import MIN_COMPLETED, Measurement, find_faults
from tests.check.sources import ROOT
from tests.sim import loop

# ---- The verdict


def result_of(rate):
    return None if rate is None else Result(rate, 1.0, 0, 0.0, 0.0)


def judge(old, new, *, again=(), pattern="counter", front_end=CLERK, keys="one"):
    """Return the faults and the repeated measurements, for two revisions' rates by number of callers.

    Repeated measurements yield the rates in `again`, and after those their first results.
    """
    results = {
        Measurement(store, Cell(pattern, front_end, keys, callers)): result_of(rate)
        for store, rates in {"old": old, "new": new}.items()
        for callers, rate in rates.items()
    }
    repeated, later_rates = [], list(again)

    def measure(measurement):
        repeated.append((measurement.store, measurement.cell.callers))
        return result_of(later_rates.pop(0)) if later_rates else results[measurement]

    return list(find_faults(results, "new", "old", measure)), repeated


def test_half_of_the_rate_passes_without_another_measurement():
    assert judge({1: 1000, 30: 500}, {1: 500, 30: 250}) == ([], [])


def test_a_regression_is_measured_again_in_alternating_pairs():
    faults, repeated = judge({30: 1000}, {30: 499})
    assert faults == ["regression of counter, clerk, keys: one, callers: 30: 499/s, against 1,000/s in old"]
    assert repeated == [("new", 30), ("old", 30), ("old", 30), ("new", 30)]


def test_a_collapse_is_judged_by_the_peak_even_if_the_baseline_collapses_too():
    rates = {1: 100, 30: 1000, 300: 600, 3000: 499}
    assert judge(rates, rates)[0] == [
        "collapse of counter, clerk, keys: one, callers: 3,000: 499/s, against 1,000/s with callers: 30"
    ]


def test_a_rate_that_grows_with_the_callers_is_no_collapse():
    assert judge({1: 100, 30: 5000}, {1: 100, 30: 5000}) == ([], [])


def test_a_collapse_of_only_the_baseline_passes():
    assert judge({30: 1000, 3000: 30}, {30: 600, 3000: 400}) == ([], [])


def test_other_patterns_front_ends_and_keys_are_no_peak():
    crowd = Cell("counter", CLERK, "one", 3000)
    others = [
        Cell("lock", CLERK, "one", 1),
        Cell("counter", REDIS, "one", 1),
        Cell("counter", CLERK, "many", 1),
    ]
    rates = {crowd: 100} | dict.fromkeys(others, 1000)
    results = {Measurement(store, cell): result_of(rates[cell]) for store in ("old", "new") for cell in rates}
    assert not list(find_faults(results, "new", "old", results.get))


@pytest.mark.parametrize("again", [[900, 1000], [400, 500], [400, 1000, 1000, 900]])
def test_a_shortfall_that_does_not_recur_each_time_is_noise(again):
    faults, repeated = judge({30: 1000}, {30: 400}, again=again)
    assert not faults and len(repeated) == len(again)


@pytest.mark.parametrize(
    ("old", "is_fault"), [(None, False), (MIN_COMPLETED - 1, False), (MIN_COMPLETED, True)]
)
def test_a_reference_counts_only_if_it_has_completed_enough(old, is_fault):
    assert bool(judge({30: old}, {30: 0})[0]) == is_fault


@pytest.mark.parametrize("old", [None, 0, 1000])
def test_a_cell_that_never_has_a_result_fails(old):
    (fault,) = judge({1: old, 30: 1000}, {1: None, 30: 1000})[0]
    assert "callers: 1: no result" in fault


@pytest.mark.parametrize("pattern", ["lock", "transaction"])
def test_redis_clients_that_retry_on_one_key_may_neither_regress_nor_collapse(pattern):
    faults, _ = judge({1: 500, 30: 100}, {1: 500, 30: 40}, pattern=pattern, front_end=REDIS, keys="one")
    assert [fault.split()[0] for fault in faults] == ["regression", "collapse"]


# ---- The load


def test_only_the_clerk_has_queues_and_watchers():
    cells = select_cells(PATTERNS, (CLERK, REDIS), KEY_COUNTS, (1, 30, 3000))
    assert len(cells) == (7 + 5) * 2 * 3
    assert select_cells(["queue", "lock"], [REDIS], ["many"], [5]) == [Cell("lock", REDIS, "many", 5)]


def measure_in_virtual_time(*operations):
    async def measure():
        return await Callers(operations, ["key"], TimeoutError).measure(min_seconds=1.0, max_warm_up=5.0)

    return loop.run(measure())


async def take_10_ms(key):
    await asyncio.sleep(0.01)


def test_healthy_callers_are_counted_for_the_shortest_time():
    result = measure_in_virtual_time(take_10_ms, take_10_ms)
    assert (result.per_second, result.seconds) == pytest.approx((200, 1.0), rel=0.02)
    assert (result.failures, result.longest_seconds) == pytest.approx((0, 0.01), rel=0.02)


def test_a_call_that_never_ends_prolongs_the_warm_up_and_is_the_longest():
    result = measure_in_virtual_time(take_10_ms, lambda key: asyncio.Event().wait())
    assert result.per_second == pytest.approx(100, rel=0.02)
    assert result.longest_seconds == pytest.approx(5.0 + MAX_COUNT_SECONDS, rel=0.02)


def test_a_failed_call_is_not_completed():
    result = measure_in_virtual_time(lambda key: asyncio.wait_for(asyncio.sleep(1), 0.15))
    assert (result.completed, result.failures) == (0, 5)  # Each takes 0.25 s with its backoff, of 1.2 s.


def test_an_unexpected_exception_is_not_taken_for_a_slow_cell():
    with pytest.raises(ZeroDivisionError):
        measure_in_virtual_time(take_10_ms, lambda key: 1 / 0)


def receive_bytewise(commands, replies):
    async def receive():
        connection = Connection()
        connection.connection_made(Mock())
        lines = connection.send(*[b"command"] * commands)
        for byte in replies:
            assert not lines.done()
            connection.data_received(bytes([byte]))
        return lines.result()

    return loop.run(receive())


def test_the_redis_client_waits_for_exactly_its_replies():
    lines = [b"+OK", b"$-1", b"*-1", b"*2", b":1", b"$2", b"17"]
    assert receive_bytewise(4, b"\r\n".join([*lines, b""])) == lines
    with pytest.raises(ErrorReply, match="UNAVAILABLE"):
        receive_bytewise(2, b"-UNAVAILABLE busy\r\n+OK\r\n")


# ---- Real processes


@pytest.mark.processes
def test_every_pattern_completes_operations_on_real_processes():
    has_redis = shutil.which("redis-server") is not None
    options = ["--keys", "one", "--callers", "2", "--seconds", "0.2", "--watchers", "2"]
    command = [sys.executable, "-m", "bench.patterns", *options, *(["--redis"] if has_redis else [])]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0 and not done.stderr, done.stderr
    _, _, *rows = [line.strip("|").split("|") for line in done.stdout.splitlines() if line.startswith("|")]
    assert {row[0].strip() for row in rows} == PATTERNS.keys()
    figures = [column.split() for row in rows for column in row[4:] if column.strip()]
    assert len(figures) == 7 + 5 + 5 * has_redis
    assert all(failures == "0" for _, failures, _ in figures), done.stdout
    assert any(rate != "0" for rate, _, _ in figures), done.stdout


@pytest.mark.processes
def test_a_revision_runs_its_own_code_and_replaces_a_cluster_that_stays_busy(monkeypatch, tmp_path):
    monkeypatch.setattr(stores, "IDLE_CORES", 0)
    monkeypatch.setattr(stores, "DRAIN_SECONDS", 0.1)
    commands = tmp_path / "commands"
    with stores.open_revision("HEAD", stores.Settings(seconds=0.1, timeout=4.0, watchers=1)) as store:
        # Each process that imports this copy of the code, and not the working tree, records its command line.
        with (store._code / "wire" / "calls.py").open("a") as source:
            source.write(f"import sys\nprint(*sys.argv, file=open({str(commands)!r}, 'a'), flush=True)\n")
        assert store.measure(Cell("counter", CLERK, "one", 1)) is not None
        assert store.measure(Cell("counter", REDIS, "one", 1)) is not None
    recorded = commands.read_text()
    assert '"counter", "clerk"' in recorded
    assert (recorded.count("serve group"), recorded.count("serve redis")) == (2 * 3, 2)
