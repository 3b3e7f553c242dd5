"""The load generator: its histogram, its workloads, its figures, and the command on a real cluster."""

import asyncio
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from bench.live import SHARDKV, LiveCluster
from shardkv_addons.benchmark.driver import LoadPlan, Recorder, Schedule, clear, drive
from shardkv_addons.benchmark.leftovers import key_pattern
from shardkv_addons.benchmark.results import FRACTION_BITS, INTERVAL_SECONDS, Histogram, Interval, RunResults
from shardkv_addons.benchmark.workers import Job, run
from shardkv_addons.benchmark.workload import (
    INSERT,
    KINDS,
    MAX_INSERT_OFFSET,
    READ,
    SCAN,
    SHAPES,
    UPDATE,
    WORKLOADS,
    OperationGenerator,
    Workload,
    bench_key,
    parse_mix,
)
from shardkv_ops.cli.main import main
from tests.helpers.refusals import assert_refused
from tests.helpers.waiting import until

PRECISION = 2.0**-FRACTION_BITS


@given(st.lists(st.floats(1e-9, 1e6), min_size=1), st.floats(0, 1))
def test_a_histogram_is_accurate_to_within_a_bucket(values: list[float], share: float) -> None:
    histogram = Histogram()
    histogram.add_all(values)
    rank = max(0, -int(-share * len(values) // 1) - 1)
    exact = sorted(values)[min(rank, len(values) - 1)]
    assert exact * (1 - PRECISION) <= histogram.percentile(share) <= exact * (1 + PRECISION) * (1 + 1e-9)
    assert histogram.percentile(1) == max(values)


@given(st.lists(st.lists(st.floats(0, 10))))
def test_histograms_add_up_across_processes(parts: list[list[float]]) -> None:
    whole, merged = Histogram(), Histogram()
    for part in parts:
        one = Histogram()
        one.add_all(part)
        merged.merge(Histogram.decode(one.encode()))
        whole.add_all(part)
    assert merged.encode() == whole.encode() and merged.count == sum(map(len, parts))


@pytest.mark.costly
@pytest.mark.parametrize("name", sorted(WORKLOADS))
def test_a_workload_draws_its_shares_from_its_keys(name: str) -> None:
    mix, distribution = WORKLOADS[name]
    source = OperationGenerator(Workload(mix, distribution, 1000, 10), 0, 1, random.Random(1))
    kinds = Counter(source.draw_kind() for _ in range(20_000))
    for kind, share in enumerate(mix):
        assert kinds[kind] / 20_000 == pytest.approx(share, abs=0.02), KINDS[kind]
    known = {bench_key(number) for number in range(1000)}
    assert {source.draw_key() for _ in range(5000)} <= known
    assert len(source.value()) == 10


@pytest.mark.costly
@pytest.mark.parametrize("shape", SHAPES)
def test_the_generated_keys_of_each_shape_are_distinct(shape: str) -> None:
    keys = [SHAPES[shape](number) for number in range(20_000)]
    assert len(set(keys)) == 20_000 and max(map(len, keys)) <= 64
    assert (keys == sorted(keys)) == (shape in ("time", "big-endian"))


def test_latest_reads_what_was_inserted_last_and_zipf_has_favourites() -> None:
    source = OperationGenerator(Workload(WORKLOADS["d"][0], "latest", 1000, 1), 0, 1, random.Random(1))
    fresh = [source.new_key() for _ in range(2500)]
    for key in fresh:
        source.record_insert(key)
    unacknowledged = source.new_key()
    drawn = Counter(source.draw_key() for _ in range(10_000))
    assert drawn.most_common(1)[0][0] == fresh[-1] and unacknowledged not in drawn
    zipf = OperationGenerator(Workload(WORKLOADS["c"][0], "zipfian", 1000, 1), 0, 1, random.Random(1))
    counts = Counter(zipf.draw_key() for _ in range(10_000))
    assert counts.most_common(1)[0][1] > 10 * 10_000 / 1000


@pytest.mark.parametrize("shape", SHAPES)
def test_runs_on_kept_keys_insert_different_keys_that_a_cleanup_recognizes(shape) -> None:
    workload = Workload(parse_mix("insert=1"), "uniform", 10, 1, shape=shape, is_kept=True)
    last = replace(workload, keys=10**9, insert_offset=MAX_INSERT_OFFSET)
    runs = [workload.for_new_run(random.Random(seed)) for seed in range(3)]
    sources = [
        OperationGenerator(run, worker, 2, random.Random(1)) for run in (*runs, last) for worker in (0, 1)
    ]
    keys = [source.new_key() for source in sources for _ in range(50)]
    assert len(set(keys)) == 400
    assert all(map(key_pattern(workload.name).fullmatch, keys))


@pytest.mark.parametrize("shape", SHAPES)
def test_a_run_that_removes_its_keys_skips_numbers_only_if_it_can_delete_by_prefix(shape) -> None:
    workload = Workload(parse_mix("insert=1"), "uniform", 10, 1, shape=shape)
    phases = [workload.for_new_run(random.Random(seed)) for seed in range(3)]
    keys = {OperationGenerator(phase, 0, 1, random.Random(1)).new_key() for phase in phases}
    if shape == "spread":
        assert len(keys) == 3 and all(key.startswith(tuple(workload.prefixes())) for key in keys)
    else:
        assert keys == {workload.key_function()(10)}


def test_workers_insert_different_keys_and_share_the_work() -> None:
    workload = Workload(parse_mix("insert=1"), "uniform", 10, 1)
    sources = [OperationGenerator(workload, number, 3, random.Random(1)) for number in range(3)]
    keys = [source.new_key() for source in sources for _ in range(50)]
    assert len(set(keys)) == 150 and not set(keys) & {bench_key(number) for number in range(10)}
    job = Job(("x:1",), workload, LoadPlan(64, 1000, None, 300.0, 0, "leader"), False, False, 1, 3)
    shares = [job.plan_for(worker) for worker in range(3)]
    assert sum(share.callers for share in shares) == 64
    assert sum(share.operations or 0 for share in shares) == 1000
    assert sum(share.rate or 0 for share in shares) == pytest.approx(300)


@pytest.mark.parametrize("processes", [1, 3, 20])
@pytest.mark.parametrize(("operations", "seconds"), [(10, None), (None, 5.0)])
def test_the_operations_of_all_workers_are_due_at_even_intervals(processes, operations, seconds) -> None:
    workload = Workload(parse_mix("read=1"), "uniform", 10, 1)
    job = Job(
        ("x:1",), workload, LoadPlan(64, operations, seconds, 2.0, 0, "leader"), False, False, 1, processes
    )
    schedules = [Schedule(job.plan_for(worker), 0.0, lambda: 0.0) for worker in range(processes)]
    due = sorted(moment for schedule in schedules for moment in iter(schedule.next, None))
    assert due == pytest.approx([number / 2 for number in range(10)])


@pytest.mark.parametrize(("keys", "mix"), [(300, "read=1"), (300, "insert=1"), (20_000, "read=1")])
def test_a_run_recognizes_its_own_keys_by_their_prefixes(keys: int, mix: str) -> None:
    workload = Workload(parse_mix(mix), "uniform", keys, 1, name="mine")
    source = OperationGenerator(workload, 0, 1, random.Random(1))
    drawn = {source.draw_key() for _ in range(2000)} | {
        source.new_key() for _ in range(2000 * workload.mix[INSERT].__ceil__())
    }
    prefixes = workload.prefixes()
    assert len(prefixes) == len(set(prefixes)) and {key[:-12] for key in drawn} <= set(prefixes)
    assert not [prefix for prefix in prefixes if bench_key(1, "other").startswith(prefix)]


def test_a_workload_mix_is_parsed_or_rejected() -> None:
    shares = parse_mix("read=3,scan=1")
    assert shares[READ] == 0.75 and shares[SCAN] == 0.25 and shares[INSERT] == 0
    for wrong in ("", "read", "fly=1", "read=-1,scan=2", "read=0", "read=x", "read=nan"):
        with pytest.raises(ValueError):
            parse_mix(wrong)


def test_an_open_loop_charges_a_stall_to_all_operations_that_were_due() -> None:
    """One caller does 10 operations a second. The first takes a second, so the next nine are late, and their
    latencies show it.
    """
    now = [0.0]
    schedule = Schedule(LoadPlan(1, 10, None, 10.0, 0, "leader"), 0.0, lambda: now[0])
    latencies: list[float] = []
    while (due := schedule.next()) is not None:
        now[0] = max(now[0], due)
        now[0] += 1.0 if not latencies else 0.001
        latencies.append(now[0] - due)
    assert len(latencies) == 10
    assert latencies[0] == pytest.approx(1.0)
    assert all(later > 0.1 for later in latencies[1:9]), "a closed loop would show 1 ms for each"


def test_an_operation_never_begins_before_it_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy uvloop ends a sleep some milliseconds early, which would give fast operations negative
    latencies.
    """
    sleep = asyncio.sleep

    async def hasty(seconds: float) -> None:
        await sleep(seconds / 2)

    async def put(key: bytes, value: bytes, ttl: float | None) -> None:
        pass

    clerk: Any = SimpleNamespace(put=put)
    total = Interval()
    recorder = Recorder(lambda: {}, lambda _, interval: total.merge(interval))
    source = OperationGenerator(Workload(parse_mix("update=1"), "uniform", 10, 10), 0, 1, random.Random(1))
    monkeypatch.setattr(asyncio, "sleep", hasty)
    asyncio.run(drive(clerk, source, LoadPlan(4, 50, None, 500.0, 0, "leader"), recorder))
    assert total.operations == 50 and 0 <= total.by_kind[UPDATE].percentile(1) < 1


def test_the_warm_up_is_not_measured_and_every_interval_is_reported_once() -> None:
    answered = {1: 70, 2: 30}
    intervals: list[tuple[int, Interval]] = []
    recorder = Recorder(lambda: dict(answered), lambda index, interval: intervals.append((index, interval)))
    recorder.end_warm_up()
    answered[1] += 3
    answered[2] += 1
    recorder.latencies[READ][1] += [0.001, 0.002, 0.003, 0.004]
    recorder.finish(INTERVAL_SECONDS)
    assert [index for index, _ in intervals] == [0, 1]
    figures = RunResults(seconds=INTERVAL_SECONDS)
    for index, interval in intervals:
        figures.add(index, Interval.decode(interval.encode()))
    assert figures.total().operations == 4
    assert figures.group_shares() == {1: 0.75, 2: 0.25}
    shown = figures.as_json()
    assert shown["ops"] == 4 and shown["max_ms"] == 4.0


@pytest.fixture(scope="module")
def live():  # type: ignore[no-untyped-def]
    with LiveCluster(groups=2, replicas=1, controllers=1, shards=4) as cluster:
        yield cluster


@pytest.mark.processes
@pytest.mark.versions
def test_processes_share_a_load_and_it_is_drawn(live: LiveCluster, tmp_path: Path) -> None:
    chart = tmp_path / "run.svg"
    arguments = ("--workload", "a", "--clients", "20", "--processes", "2", "--keys", "500", "--ops", "2000")
    os.umask(0o027)  # tests/conftest.py restores it.
    figures = live.json("bench", *arguments, "--plot", str(chart))
    assert chart.stat().st_mode & 0o777 == 0o640
    assert figures["ops"] == 2000 and figures["errors"] == 0
    assert set(figures["by_kind"]) == {"read", "update"} and set(figures["by_group"]) == {"1", "2"}
    assert sum(part["ops_per_s"] for part in figures["by_group"].values()) == pytest.approx(
        figures["ops_per_s"], rel=0.01
    )
    for group in figures["by_group"].values():
        assert 0 < group["p50_ms"] <= group["max_ms"] <= figures["max_ms"]
    assert ElementTree.parse(chart).getroot().tag.endswith("svg")


@pytest.mark.processes
def test_bench_says_why_a_group_was_idle(live: LiveCluster) -> None:
    done = bench(live, "--key-shape", "user", "--keys", "50", "--ops", "100")
    assert done.returncode == 0 and "served no operations: shards are ranges of keys" in done.stderr, done


@pytest.mark.processes
def test_a_series_finds_its_keys_and_a_mistyped_name_gets_a_warning(live: LiveCluster) -> None:
    reads = ("--workload", "get", "--keys", "20", "--ops", "40", "--value-size", "50", "--keep")
    try:
        loaded = live.json("bench", *reads, "first")
        found = bench(live, *reads, "first", "--no-load", "--blocking")
        missed = bench(live, *reads, "frist", "--no-load", "-o", "json")
    finally:
        with live.clerk() as clerk:
            clerk.delete_range(None, None)
    assert (loaded["misses"], loaded["bytes_read"], loaded["bytes_written"]) == (0, 2000, 0)
    assert "40 operations, 0 misses, 2.0 kB read, 0 bytes written" in found.stdout
    assert found.stderr.startswith("run first: ") and "expected data" not in found.stderr
    assert (missed.returncode, json.loads(missed.stdout)["misses"]) == (0, 40)
    assert "40 operations did not find the expected data: check the name in --keep frist" in missed.stderr


@pytest.mark.processes
def test_a_rate_is_not_exceeded_and_a_warm_up_not_counted(live: LiveCluster) -> None:
    figures = live.json("bench", "--rate", "200", "--ops", "300", "--warm-up", "0.5", "--clients", "10")
    assert figures["ops"] == 300
    assert figures["seconds"] > 1.4, "300 operations at 200 a second take 1.5 s at least"
    assert figures["timeline"][0]["seconds"] == 0


@pytest.mark.processes
def test_after_ctrl_c_bench_reports_its_results_and_its_keys_can_be_removed(live: LiveCluster) -> None:
    workload = Workload(parse_mix("update=1"), "uniform", 50, 10, name="cut")
    plan = LoadPlan(4, None, 60.0, None, 0, "leader")
    # The keys are preloaded, so a put that outlives its killed worker cannot add one after they are counted.
    job = Job(tuple(live.controllers), workload, plan, load=True, blocking=False, timeout=30.0, processes=2)

    def interrupt(index: int, interval: Interval) -> None:
        if index >= 1 and interval.operations:
            raise KeyboardInterrupt

    figures = run(job, lambda count: None, interrupt)
    shown = figures.as_json()
    assert shown["interrupted"] and figures.total().operations > 0
    assert shown["seconds"] == (max(figures.intervals) + 1) * INTERVAL_SECONDS

    async def scenario() -> None:
        async with live.async_clerk() as clerk:
            written = await clerk.count()
            await clerk.put("!!/other/1", "stays")
            assert await clear(clerk, workload, job.insert_spans) == written == 50
            assert [key async for key in clerk.scan(keys_only=True)] == [b"!!/other/1"], "no run has left keys"
            await clerk.delete("!!/other/1")
            like_users = Workload(parse_mix("insert=1"), "uniform", 5, 1, "user")
            for number in (0, 4, 5, 900):  # The run inserted two of these.
                await clerk.put(like_users.key_function()(number), "x")
            assert await clear(clerk, like_users, {0: 0}) == 4 and await clerk.count() == 0

    asyncio.run(scenario())


@pytest.mark.processes
def test_a_load_ends_when_its_time_is_over(live: LiveCluster) -> None:
    figures = live.json("bench", "--seconds", "1", "--clients", "4")
    assert figures["ops"] > 0 and figures["seconds"] >= 1.0


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="looks for processes in /proc")
def test_workers_end_with_a_parent_that_is_killed_even_if_the_cluster_is_gone_too() -> None:
    with LiveCluster(groups=1, replicas=1, controllers=1) as cluster:
        where = os.environ | {"SHARDKV_CONTROLLERS": ",".join(cluster.controllers)}
        command = [*SHARDKV, "bench", "--seconds", "600", "--processes", "2", "--keep", "ended"]
        parent = subprocess.Popen(command, env=where, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        children = Path(f"/proc/{parent.pid}/task/{parent.pid}/children")
        with cluster.clerk() as clerk:
            until(lambda: any(clerk.scan(b"")), seconds=20)  # By now a worker is running.
        workers = [Path(f"/proc/{pid}") for pid in children.read_text().split()]
        for process in cluster.cluster().processes:
            os.kill(process.pid, signal.SIGKILL)
        parent.kill()
        parent.wait()
        assert len(workers) >= 2
        until(lambda: not any(worker.exists() for worker in workers), seconds=20)


@pytest.mark.processes
def test_threads_of_the_blocking_clerk_are_callers_too(live: LiveCluster) -> None:
    figures = live.json(
        "bench", "--blocking", "--clients", "8", "--ops", "800", "--mix", "read=1,insert=1", "--keys", "50"
    )
    assert figures["ops"] == 800 and figures["errors"] == 0
    assert set(figures["by_kind"]) == {"read", "insert"}
    assert all(group["max_ms"] > 0 for group in figures["by_group"].values())


@pytest.mark.processes
def test_bench_rejects_impossible_options_in_one_line(live: LiveCluster) -> None:
    for wrong, reason in (
        (["--mix", "fly=1"], "fly"),
        (["--processes", "3", "--clients", "2"], "--processes"),
        (["--plot", "run.gif"], "--plot"),
        (["--rate", "0"], "is not a rate above 0"),
    ):
        assert_refused(bench(live, *wrong), 2, reason)
    nobody = bench(live, "--controllers", "127.0.0.1:1", "--timeout", "0.3", "--ops", "1")
    assert_refused(nobody, 3, "no controller replied")
    assert nobody.stderr.count("\n") == 1, nobody.stderr


def bench(live: LiveCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    where = os.environ | {"SHARDKV_CONTROLLERS": ",".join(live.controllers)}
    return subprocess.run(
        [*SHARDKV, "bench", *arguments], env=where, capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.processes
def test_a_load_ends_when_the_cluster_has_gone_and_reports_that_keys_are_left(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Letting 50,000 operations fail one by one would take hours."""
    monkeypatch.setattr("shardkv_addons.benchmark.workers.ELECTION_SECONDS", 0.5)
    kept: dict[str, socket.socket] = {}

    def keep_closed(address: str) -> None:
        """No other process may listen there, or another test's cluster would reply."""
        if address not in kept:
            host, _, port = address.partition(":")
            kept[address] = socket.socket()
            kept[address].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            until_it_is_free = time.monotonic() + 20
            while True:
                try:
                    return kept[address].bind((host, int(port)))
                except OSError:
                    assert time.monotonic() < until_it_is_free
                    time.sleep(0.01)

    with LiveCluster(groups=1, replicas=1, controllers=1) as cluster:

        def kill(view: object, index: int, interval: Interval) -> None:
            for process in cluster.cluster().processes:
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGKILL)
                keep_closed(process.address)

        monkeypatch.setattr("shardkv_addons.benchmark.cli.bench.LiveView.interval", kill)
        where = ("--controllers", ",".join(cluster.controllers), "--timeout", "0.5")
        result = CliRunner().invoke(main, ["bench", *where, "--ops", "1000000000", "--processes", "2"])
    assert result.exit_code == 3 and "no operation has succeeded for" in result.stderr, result.output
    assert "in them are left: the cluster does not answer" in result.stderr
    for each in kept.values():
        each.close()
