"""Real workers whose children start slowly or are replaced, or whose Celery has changed (`planted_app.py`)."""

import pytest

from shardkv.testing import ThrowawayCluster
from tests.addons.celery.site import WAIT, Site
from tests.helpers.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.versions]

RECYCLING = ["--max-tasks-per-child=1", "--max-memory-per-child=1"]


@pytest.fixture(scope="module")
def cluster():
    with ThrowawayCluster() as cluster:
        yield cluster


@pytest.fixture
def site(cluster, tmp_path):
    url = f"shardkv://{cluster.controllers[0]}?prefix={tmp_path.name}/"
    with Site(url, tmp_path, worker_proc_alive_timeout=WAIT) as site:
        yield site


def launch_worker(site, planted, *options):
    arguments = (
        "-A",
        "tests.addons.celery.planted_app",
        "worker",
        "-Qmain",
        "-linfo",
        "--without-mingle",
        *options,
    )
    return site.start("planted", *arguments, PLANTED=planted)


def start_worker(site, planted, *options):
    return launch_worker(site, planted, *options).ready()


def stored(site):
    stats = site.stats("main")
    return stats.waiting + stats.running


def recycle_beside_a_long_task(site, recycling):
    """Return a worker with one long task and one starting child. It has run "a", but not "b" and "c"."""
    worker = start_worker(site, "slow_children", "-c2", recycling)
    site.task("gated_with_early_ack", "long").delay()
    site.task("gated_with_early_ack", "a").delay()
    until(lambda: site.runs("long") and site.runs("a"))
    for tag in "bc":
        site.task("note", tag).delay()
    until(lambda: site.stats("main").running == 2)
    site.app.tasks["note"]("slow")
    site.open_gate("a")
    until(lambda: site.runs("child"))
    return worker


@pytest.mark.parametrize("recycling", RECYCLING)
def test_a_task_stays_stored_until_a_child_is_ready_and_keeps_its_turn(site, recycling):
    recycle_beside_a_long_task(site, recycling)
    until(lambda: site.stats("main").running == 2)
    site.open_gate("slow")
    until(lambda: site.runs("b") and site.runs("c"))
    assert len(site.runs("b")) == len(site.runs("c")) == 1
    if "tasks" in recycling:  # Otherwise, the child may start before "b" has reached the worker again.
        assert site.runs("b") < site.runs("c")


@pytest.mark.parametrize("recycling", RECYCLING)
def test_a_warm_shutdown_gives_back_what_no_child_has_received(site, recycling):
    worker = recycle_beside_a_long_task(site, recycling)
    worker.popen.terminate()
    until(lambda: site.stats("main").waiting == 2)
    for gate in ("slow", "long"):
        site.open_gate(gate)
    assert worker.popen.wait(WAIT) == 0
    assert site.stats("main").waiting == 2 and not site.runs("b") + site.runs("c")


def test_a_warm_shutdown_gives_back_a_task_that_was_sent_to_an_exiting_child(site):
    worker = start_worker(site, "slow_exits", "-c2", "--max-memory-per-child=1")
    site.task("gated_with_early_ack", "long").delay()
    site.task("note", "a").delay()
    until(lambda: site.runs("long") and site.runs("exit"))
    site.task("note", "b").delay()
    until(lambda: not stored(site))
    worker.popen.terminate()
    until(lambda: "Warm shutdown" in worker.log)
    site.open_gate("exit")
    until(lambda: site.stats("main").waiting == 1)
    assert worker.popen.poll() is None and not site.runs("b")


def test_a_missed_callback_does_not_stop_a_worker(site):
    worker = start_worker(site, "missed_callback", "-c2")
    results = [site.task("add", number, 0).delay() for number in range(5)]
    assert [result.get(WAIT) for result in results] == list(range(5))
    assert worker.log.count("Celery has not reported the end of a task") == 1


def test_a_worker_notices_that_tasks_bypass_its_task_starter(site):
    worker = start_worker(site, "bypass", "--pool=solo")
    assert site.task("add", 1, 2).delay().get(WAIT) == 3
    until(lambda: "Celery has started task add without a check of its claim" in worker.log)


def test_a_worker_with_a_changed_pool_exits_without_taking_a_task(site):
    site.task("add", 1, 2).delay()
    worker = launch_worker(site, "renamed_in_pool", "-c1")
    assert worker.popen.wait(WAIT) != 0
    assert "shardkv needs the attribute _renamed" in worker.log and site.stats("main").waiting == 1


def test_a_rate_limit_holds_and_a_warm_shutdown_returns_the_tasks_that_wait_for_it(site):
    worker = start_worker(site, "rate_limit", "-c2")
    for tag in "abc":
        site.task("note", tag).delay()
    assert site.task("add", 1, 2).delay().get(WAIT) == 3
    until(lambda: site.runs("a"))
    worker.popen.terminate()
    assert worker.popen.wait(WAIT) == 0
    assert site.stats("main").waiting == 2 and not site.runs("b") + site.runs("c")
