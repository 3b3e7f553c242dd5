"""A real worker on a durable cluster that loses its leader, moves a shard, and stops altogether.

The cluster has TLS and access control, and the worker's user is limited to a prefix.
"""

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord

from bench.live import SHARDKV, LiveCluster
from shardkv import PermissionDenied
from tests.addons.celery.application import make_app
from tests.addons.celery.site import WAIT, Site
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

PREFIX = "shop/tasks/"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("celery")
    for options in ([], ["--client", "--name", "shop"]):
        subprocess.run([*SHARDKV, "certs", str(directory), *options], check=True, capture_output=True)

    def tls_files(name):
        return {
            "tls_cert": f"{directory}/{name}.pem",
            "tls_key": f"{directory}/{name}.key",
            "tls_ca": f"{directory}/ca.pem",
        }

    with pytest.MonkeyPatch.context() as patch:
        for name, path in tls_files("node").items():
            patch.setenv(f"SHARDKV_{name.upper()}", path)
        with LiveCluster(groups=2, shards=1, controllers=1, **tls_files("node")) as cluster:
            cluster.run("admin", "user", "add", "root", "--role", "admin")
            token = cluster.run(
                "admin", "user", "add", "shop", "--role", "read-write", "--prefix", "shop/"
            ).split()[0]
            cluster.run("admin", "access", "enable")
            (controller,) = cluster.controllers
            hosts = f"{controller},{controller.replace('127.0.0.1', 'localhost')}"
            options = "&".join(f"{name}={path}" for name, path in tls_files("shop").items())
            url = f"shardkv://shop:{token}@{hosts}?{options}&prefix={PREFIX}"
            with Site(url, directory) as site:
                site.cluster, site.url, site.token = cluster, url, token
                site.main = site.worker("main", "-c4", "-E", "-ldebug").ready()
                yield site


def test_a_command_needs_only_the_url_and_shows_no_token(site):
    command = [sys.executable, "-m", "celery", "-b", site.url, "inspect", "stats"]
    output = subprocess.check_output([*command, "-d", "main@test", "-t", str(WAIT)], text=True)
    assert "main@test: OK" in output and site.token not in output


def owner(cluster):
    (shard,) = cluster.json("admin", "query")["shards"]
    return shard["gid"]


def test_a_limited_user_works_within_its_prefix_and_its_token_shows_nowhere(site):
    assert chord([site.task("add", n, n) for n in range(3)], site.task("total"))().get(WAIT) == 6
    inspect = site.app.control.inspect(["main@test"], timeout=WAIT)
    shown = [inspect.stats(), inspect.conf(), inspect.report(), site.command("report"), site.main.log]
    for text in map(str, shown):
        assert "shardkv://shop:**" in text and site.token not in text


def test_a_prefix_that_the_user_may_not_use_is_an_error(site):
    app = make_app(site.url.replace(PREFIX, "other/"), site.directory / "unused")
    with app, pytest.raises(PermissionDenied, match=r"begin with 'other/', which the URL's option prefix"):
        app.tasks["add"].delay(1, 2)


@pytest.mark.parametrize("fault", ["leader", "move"])
def test_tasks_run_through_a_killed_leader_and_a_moving_shard(site, fault):
    cluster = site.cluster
    spanning = site.task("gated", fault).delay()
    until(lambda: site.runs(fault))
    results = []

    def send():
        results.append(site.task("note", f"{fault}-{len(results)}").delay())

    for _ in range(30):
        send()
    if fault == "leader":
        cluster.kill_leader(owner(cluster))
    else:
        target = 3 - owner(cluster)
        with ThreadPoolExecutor() as pool:
            moving = pool.submit(cluster.move_shard, PREFIX, target)
            until(lambda: send() or moving.done())
        assert moving.result() == target
    for _ in range(30):
        send()
    site.open_gate(fault)
    tags = [result.get(WAIT) for result in [spanning, *results]]
    until(lambda: site.is_empty("main"))
    assert [len(site.runs(tag)) for tag in tags] == [1] * len(tags)
    assert site.app.control.ping(["main@test"], timeout=WAIT)
    cluster.up()


def test_an_outage_neither_stops_a_worker_nor_loses_a_result_a_retry_or_a_chain(site):
    """These tasks are acknowledged before they run, so no redelivery could hide a loss."""
    worker = site.worker("outage", "-c3", "--without-mingle", TEST_URL=f"{site.url}&timeout=1").ready()
    cold = site.worker("cold", "-c1", "--without-mingle", TEST_URL=f"{site.url}&timeout=1").ready()
    plain = site.task("gated_with_early_ack", "plain", queue="outage").delay()
    chained = (site.task("gated_with_early_ack", "chained", queue="outage") | site.task("echo"))()
    retried = site.task("gated_then_retried", "retried", queue="outage").delay()
    interrupted = site.task("gated", "interrupted", queue="cold").delay()
    tags = ["plain", "chained", "retried", "interrupted"]
    until(lambda: all(map(site.runs, tags)) and site.is_empty("outage"))
    site.cluster.cluster().stop_all()
    for tag in tags:
        site.open_gate(tag)
    until(lambda: all(f"ForkPoolWorker-{n}] the cluster cannot serve" in worker.log for n in (1, 2, 3)))
    cold.stop(signal.SIGQUIT)  # A cold shutdown does not wait for the cluster.
    site.cluster.up()
    site.app.control.add_consumer("cold", destination=["main@test"])
    assert [result.get(WAIT) for result in (plain, chained, retried, interrupted)] == tags
    assert site.task("add", 1, 2, queue="outage").delay().get(WAIT) == 3
    assert len(site.app.control.ping(["main@test", "outage@test"], timeout=WAIT)) == 2
    assert site.token not in worker.log + cold.log + site.main.log
