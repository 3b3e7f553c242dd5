"""The open loop of `bench` keeps its rate, and its timeline accounts for every operation."""

import asyncio
import threading
from multiprocessing import Pipe
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv_addons.benchmark import workers
from shardkv_addons.benchmark.cli.bench_view import IntervalLines
from shardkv_addons.benchmark.driver import (
    FIRST_CALLERS,
    LoadPlan,
    Recorder,
    Schedule,
    clear,
    drive,
    drive_threads,
)
from shardkv_addons.benchmark.plot import draw
from shardkv_addons.benchmark.results import Interval, MapEvent, RunResults, SeenConfig
from shardkv_addons.benchmark.workload import WORKLOADS, OperationGenerator, Workload, parse_mix

NOON = 12 * 3600.0  # The Unix time at which the runs of these tests begin.
CONFIGS = [SeenConfig(0.0, 2), SeenConfig(NOON + 1.2, 3)]


def interval_of(end_seconds, by_group, errors=0):
    interval = Interval(errors=errors, end_seconds=end_seconds, ended_at=NOON + end_seconds)
    interval.by_group.update(by_group)
    interval.by_kind[0].add_all([0.25] * sum(by_group.values()))
    for gid, count in by_group.items():
        interval.group_latencies[gid].add_all([0.25] * count)
    return interval


def results_of(*intervals):
    return RunResults(dict(enumerate(intervals)), intervals[-1].end_seconds, configs=CONFIGS)


@pytest.mark.parametrize(
    ("operations", "warm_up", "now", "begun", "backlog"),
    [
        (None, 0, 0.55, 2, 4),
        (None, 0, 0.55, 9, 0),  # Callers take their operations before they are due.
        (None, 0, 99.0, 3, 7),
        (5, 0, 99.0, 3, 2),
        (None, 0.5, 0.4, 0, 0),
        (None, 0.5, 99.0, 3, 10),  # Only operations of the warm-up have begun.
        (None, 0.5, 99.0, 15, 0),
    ],
)
def test_the_backlog_is_what_was_due_but_has_not_begun(operations, warm_up, now, begun, backlog):
    clock = [0.0]
    schedule = Schedule(LoadPlan(1, operations, 1.0, 10.0, warm_up, "leader"), 0.0, lambda: clock[0])
    assert None not in [schedule.next() for _ in range(begun)]
    clock[0] = now
    assert schedule.backlog() == backlog


@pytest.mark.parametrize("blocking", [False, True])
def test_an_open_loop_adds_callers_while_all_others_wait(blocking):
    count = 2 * FIRST_CALLERS
    barrier, async_barrier = threading.Barrier(count, timeout=30), asyncio.Barrier(count)
    source = OperationGenerator(Workload(*WORKLOADS["put"], 10, 10), 0, 1, Random(1))
    plan, total = LoadPlan(count, count, None, 5000.0, 0, "leader"), Interval()
    recorder = Recorder(dict, lambda _, interval: total.merge(interval))
    if blocking:
        drive_threads(SimpleNamespace(put=lambda *_, ttl: barrier.wait()), source, plan, recorder)
    else:
        clerk = SimpleNamespace(put=lambda *_, ttl: async_barrier.wait())
        asyncio.run(asyncio.wait_for(drive(clerk, source, plan, recorder), 30))
    assert (total.operations, total.backlog_growth) == (count, 0)


def test_operations_beyond_the_limit_of_callers_are_counted_as_never_begun():
    source = OperationGenerator(Workload(*WORKLOADS["put"], 10, 10), 0, 1, Random(1))
    total = Interval()
    recorder = Recorder(dict, lambda _, interval: total.merge(Interval.decode(interval.encode())))
    clerk = SimpleNamespace(put=lambda *_, ttl: asyncio.sleep(0.2))
    asyncio.run(drive(clerk, source, LoadPlan(70, None, 0.125, 1024.0, 0, "leader"), recorder))
    assert total.operations <= 70 and total.operations + total.backlog_growth == 128


def test_an_interval_is_passed_on_once_when_every_running_worker_has_reported_it():
    (first, early), (second, late) = Pipe(), Pipe()
    for index in range(3):
        late.send(("interval", index, interval_of(1, {1: 1}).encode()))
    for message in (("loaded", 0), ("loaded", 0), ("interval", 0, interval_of(1, {2: 5}).encode())):
        early.send(message)
    early.send(("done", 0.4))
    late.send(("done", 1.4))
    seen = []
    with first, early, second, late:
        workers._collect(
            [first, second], RunResults(), print, lambda index, each: seen.append((index, each.operations))
        )
    assert seen == [(0, 6), (1, 1), (2, 1)]


@pytest.mark.parametrize("times", [(0.5, 1.0, 1.5, 2.0), (0.9, 1.0, 2.2), (0.3, 1.7), ()])
def test_a_steady_load_has_even_intervals_however_late_the_worker_reports(times, monkeypatch):
    intervals, replies = {}, {1: 0}
    recorder = Recorder(lambda: replies, intervals.__setitem__)
    for now in *times, 2.25:
        monkeypatch.setattr("time.time", lambda now=now: NOON + now)
        recorder.latencies[0][1] += [0.001] * (round(1000 * now) - replies[1])
        replies[1] = round(1000 * now)
        recorder.finish(now) if now == 2.25 else recorder.flush_ended(now)
    assert list(intervals) == [0, 1, 2, 3, 4]
    assert [each.operations for each in intervals.values()] == [500, 500, 500, 500, 250]
    assert [each.by_group[1] for each in intervals.values()] == [500, 500, 500, 500, 250]
    assert [round(each.ended_at - NOON, 3) for each in intervals.values()] == [0.5, 1.0, 1.5, 2.0, 2.25]


def test_a_punctual_report_leaves_no_operation_to_an_outage():
    intervals = {}
    recorder = Recorder(dict, intervals.__setitem__)
    recorder.latencies[0][1] += [0.001] * 1000
    recorder.flush_ended(0.505)
    assert intervals[0].operations == 1000


def test_each_phase_of_an_overload_test_inserts_new_keys_and_the_cleanup_finds_them(monkeypatch):
    stored = []

    def start_worker(args, **_):
        job, _, pipe = args
        source = OperationGenerator(job.workload, 0, 1, Random(1))
        keys = [source.new_key() for _ in range(2700)]
        stored.extend(keys[:100] + keys[2600:])  # The cluster has rejected the others.
        recorder = workers._recorder(mock.Mock(answered_by_group=dict), source, pipe)
        recorder.latencies[0][1] += [0.001] * len(stored)  # The throughput keeps growing.
        pipe.send(("done", recorder.finish(0.1)))
        return mock.Mock()

    async def delete(key):
        existed = key in left
        left.discard(key)
        return existed

    context = SimpleNamespace(Pipe=Pipe, Process=start_worker)
    monkeypatch.setattr(workers.multiprocessing, "get_context", lambda method: context)
    workload = Workload(parse_mix("insert=1"), "uniform", 10, 1, "time")
    job = workers.Job(("x:1",), workload, LoadPlan(1, None, 1.0, None, 0, "leader"), False, False, 1, 1)
    workers.run_at_multiple(2, job, print, print)
    left = set(stored)
    assert sorted(left) == stored, "the keys are different, and still sequential"
    deleted = asyncio.run(clear(SimpleNamespace(delete=delete), workload, job.insert_spans))
    assert deleted == len(stored) == 7 * 200


def test_the_lines_show_a_stall_a_new_group_and_the_last_operations(capsys):
    by_half_second = [{1: 2, 2: 1}, {1: 2}, {}, {}, {3: 4}, {3: 1}]
    intervals = [interval_of((index + 1) / 2, groups) for index, groups in enumerate(by_half_second)]
    results = results_of(*intervals, interval_of(3.2, {1: 1}, errors=2))
    lines = IntervalLines(1.0, 3.0, [1, 2], CONFIGS, err=False)
    for index, interval in results.intervals.items():
        lines.add(index, interval)
    printed = capsys.readouterr().out
    lines.finish(results)
    assert not capsys.readouterr().out
    assert [" ".join(line.split()) for line in printed.splitlines()[1:]] == [
        "12:00:01.0 1.0 5 5 250.00 250.00 250.00 0 2 1:4 2:1",
        "12:00:02.0 2.0 0 0 - - - 0 3 1:0 2:0",
        "12:00:03.2 3.2 6 5 250.00 250.00 250.00 2 3 1:1 2:0 3:4",
    ]


def test_the_last_line_includes_what_only_some_workers_had_reported(capsys):
    results = results_of(interval_of(0.5, {1: 2}), interval_of(1.0, {1: 3}))
    lines = IntervalLines(5.0, None, [1], CONFIGS, err=True)
    lines.add(0, results.intervals[0])
    lines.finish(results)
    assert capsys.readouterr().err.splitlines()[1].split()[1:4] == ["1.0", "5", "5"]


def test_the_json_timeline_has_the_clock_time_and_the_configuration():
    timeline = results_of(*(interval_of(end, {1: 1}) for end in (0.5, 1.0, 1.5))).as_json()["timeline"]
    assert [(part["time"], part["config"]) for part in timeline[1:]] == [
        ("1970-01-01T12:00:00.500Z", 2),
        ("1970-01-01T12:00:01.000Z", 3),
    ]


def test_only_the_events_during_the_measurement_count():
    results = results_of(interval_of(2.0, {1: 1}))
    results.events = [MapEvent(NOON + seconds, "") for seconds in (9, 2, 1, 0, -1)]
    assert [seconds for seconds, _ in results.measured_events()] == [1, 2]


@pytest.mark.processes  # matplotlib runs a program to find its fonts.
def test_the_plot_names_each_change_and_each_end_of_a_move_during_the_run():
    results = results_of(*(interval_of(end, {1: 1, 2: 3}) for end in (0.5, 1.0, 1.5, 2.0)))
    results.events = [
        MapEvent(NOON - 1, "too early"),
        MapEvent(NOON + 1.2, "a split at '$^$'"),
        MapEvent(NOON + 1.8, "the move ends", is_end_of_move=True),
        MapEvent(NOON + 1.21, "a move"),
        MapEvent(NOON + 9, "too late"),
    ]
    figure = draw(results, "A title")
    figure.draw_without_rendering()
    above, below, by_group = figure.axes
    assert [text.get_text() for text in above.texts] == ["(1-2)", "(3)"]
    assert figure.get_supxlabel().splitlines() == [
        "(1) At 1.2 s, a split at '$^$'",
        "(2) At 1.2 s, a move",
        "(3) At 1.8 s, the move ends",
    ]
    marks = [(round(line.get_xdata()[0], 2), line.get_linestyle()) for line in below.lines[3:]]
    assert marks == [(1.2, "--"), (1.21, "--"), (1.8, ":")]
    rates = {line.get_label(): line.get_ydata()[0] for line in above.lines[:3]}
    assert rates == {"all groups": 8, "group 1": 2, "group 2": 6}
    assert [(line.get_label(), line.get_ydata()[0]) for line in by_group.lines[:2]] == [
        ("group 1", 250),
        ("group 2", 250),
    ]
