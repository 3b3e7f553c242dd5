"""Work queues with blocking clerks, real servers and the command `shardkv queue`."""

import asyncio
import gc
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock
from weakref import WeakSet

import pytest

from bench.live import LiveCluster
from shardkv import ClaimLost, ClerkClosed, Login, PermissionDenied, ShardClerk, ValueTooLarge
from shardkv.client._sync import driver
from shardkv.state import commands
from shardkv.wire.kv.features import Feature
from tests.client.one_group import OneGroup
from tests.ops.cli.commands import forget, run

TTL = 2


@pytest.fixture(scope="module")
def cluster():
    with LiveCluster(groups=1, shards=1, replicas=1, controllers=1) as started:
        yield started


@pytest.fixture
def clerk(cluster):
    with cluster.clerk() as opened:
        yield opened
    cluster.clear()


@pytest.fixture
def local_clerk(monkeypatch):
    """A blocking clerk of a group in this process."""
    group = OneGroup()
    group._log(commands.raise_level(Feature.VERSIONS.level))
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    with ShardClerk(["c:1"]) as opened:
        yield opened


def test_every_call_of_a_blocking_queue(local_clerk) -> None:
    with local_clerk.queue("q", max_attempts=1) as queue:
        assert queue.wait(0)
        for payload in "abcde":
            queue.put(payload)
        done, counted, failed, released = queue.take(4)
        queue.finish(done)
        queue.finish(counted, atomic=local_clerk.atomic().add("sent"))
        queue.retry(failed)
        queue.release(released)
        assert (queue.size(), queue.stats().buried, local_clerk.get("sent")) == (2, 1, b"1")
        assert queue.purge() == 2 and queue.put_back(*queue.buried()) == 1
        queue.retry(*queue.take(wait=0))
        assert queue.discard(*queue.buried()) == 1
        queue.put("kept")
        held = queue.take()
    assert not held[0].held and queue.size() == 1
    with pytest.raises(ClerkClosed):
        queue.take()


def shardkv(*arguments, status=0):
    """Run `shardkv queue q` against the group of `local_clerk`."""
    with mock.patch.dict(os.environ, SHARDKV_CONTROLLERS="c:1"):
        result = run(mock.Mock(controllers=["c:1"]), "queue", "q", *arguments)
    forget()
    assert result.exit_code == status, result.output
    return result.output


def test_the_command_shows_the_queue_and_puts_jobs_back(local_clerk) -> None:
    assert shardkv() == "0 waiting, 0 delayed, 0 running, 0 buried\n"
    queue = local_clerk.queue("q", max_attempts=1)
    ids = [queue.put(payload) for payload in ("a\tb\x1b", b"\xff", "third", "running", "waiting")]
    queue.put("delayed", delay=600)
    *failed, running = queue.take(4)
    for job in failed:
        queue.retry(job)
    assert shardkv().startswith("1 waiting, 1 delayed, 1 running, 3 buried; the oldest has waited for ")
    stats = json.loads(shardkv("-o", "json"))
    assert stats.pop("oldest_age") > 0 and stats == {"waiting": 1, "delayed": 1, "running": 1, "buried": 3}
    assert shardkv("--buried") == f"{ids[0]}\ta\\tb\\x1b\n{ids[1]}\t\\xff\n{ids[2]}\tthird\n"
    listed = [json.loads(line) for line in shardkv("--buried", "-o", "json").splitlines()]
    assert listed[1] == {"id": ids[1], "payload": {"base64": "/w=="}}

    assert "either --buried or --put-back" in shardkv("--buried", "--put-back", "all", status=2)
    assert f"has no buried job '{running.id}'" in shardkv(
        "--put-back", ids[0], "--put-back", running.id, status=1
    )
    assert shardkv("--put-back", ids[0]) == "1 job put back\n"
    assert json.loads(shardkv("--put-back", "all", "-o", "json")) == {"put_back": 2}
    assert [job.id for job in queue.take(16)] == [ids[4], *ids[:3]]


def test_the_command_discards_only_buried_jobs_and_only_with_yes(local_clerk) -> None:
    queue, other = (local_clerk.queue(name, max_attempts=1) for name in ("q", "q/dead"))
    other.put("of another queue")
    other.retry(*other.take())
    ids = [queue.put(payload) for payload in ("a", "b", "c", "d", "running", "waiting")]
    queue.put("delayed", delay=600)
    *failed, running = queue.take(5)
    for job in failed:
        queue.retry(job)

    assert (
        shardkv("--discard", ids[0]) == "1 job would be discarded; to do that, repeat the command with --yes\n"
    )
    assert json.loads(shardkv("--discard", "all", "-o", "json")) == {"discarded": 4, "dry_run": True}
    assert "--yes is only for --discard" in shardkv("--put-back", "all", "--yes", status=2)
    for option in (["--buried"], ["--put-back", "all"]):
        assert "cannot be combined" in shardkv("--discard", "all", "--yes", *option, status=2)
    error = shardkv("--discard", ids[0], "--discard", running.id, "--yes", status=1)
    assert f"has no buried job '{running.id}', so nothing was discarded" in error
    assert queue.stats().buried == 4

    assert shardkv("--discard", ids[0], "--discard", ids[2], "--yes") == "2 jobs discarded\n"
    assert [job.id for job in queue.buried()] == [ids[1], ids[3]]
    assert json.loads(shardkv("--discard", "all", "--yes", "-o", "json")) == {"discarded": 2, "dry_run": False}
    assert shardkv("--discard", "all", "--yes") == "0 jobs discarded\n"
    assert shardkv().startswith("1 waiting, 1 delayed, 1 running, 0 buried")
    assert other.stats().buried == 1


@pytest.mark.processes
def test_threads_of_several_clerks_do_each_job_once(cluster, clerk) -> None:
    def work(queue):
        done = []
        while jobs := queue.take(4, wait=0.5):
            queue.finish(*jobs, atomic=clerk.atomic().add("done", len(jobs)))
            done += [int(job.payload) for job in jobs]
        return done

    with clerk.batch() as batch:
        for number in range(400):
            clerk.queue("q").put(str(number), within=batch)
    with cluster.clerk() as other, ThreadPoolExecutor(6) as pool:
        done = pool.map(work, [clerk.queue("q"), other.queue("q")] * 3)
        assert sorted(number for numbers in done for number in numbers) == list(range(400))
    assert clerk.get("done") == b"400" and clerk.count(prefix="q/") == 0


@pytest.mark.processes
def test_payloads_of_the_maximum_size_are_retried_buried_and_put_back(clerk) -> None:
    queue, payload = clerk.queue("q", max_attempts=2), os.urandom(clerk.limits().value_bytes)
    with pytest.raises(ValueTooLarge):
        queue.put(payload + b"!")
    queue.put(payload)
    for _ in range(2):
        queue.retry(*queue.take())
    assert queue.put_back(*queue.buried()) == 1
    assert [job.payload for job in queue.take()] == [payload]


@pytest.mark.processes
def test_the_end_of_an_event_loop_gives_its_jobs_back(cluster, clerk) -> None:
    queue = cluster.async_clerk().queue("q", ttl=600)
    asyncio.run(queue.put("job"))
    (first,) = asyncio.run(queue.take())
    assert not first.held and [job.attempt for job in asyncio.run(queue.take(wait=0))] == [2]
    with pytest.raises(ClaimLost):
        asyncio.run(queue.finish(first))


@pytest.mark.processes
def test_a_queue_keeps_no_event_loop_that_has_ended(cluster) -> None:
    queue, loops = cluster.async_clerk().queue("q"), WeakSet()

    async def take():
        loops.add(asyncio.get_running_loop())
        await queue.take(wait=0)

    for _ in range(4):
        asyncio.run(take())
    gc.collect()
    assert len(loops) <= 1


@pytest.mark.processes
def test_the_attempt_counts_if_a_program_just_ends(cluster, clerk) -> None:
    queue = clerk.queue("q", ttl=TTL)
    queue.put("job")
    program = f"import shardkv; jobs = shardkv.ShardClerk({cluster.controllers!r}).queue('q', ttl={TTL}).take()"
    ended = subprocess.run([sys.executable, "-X", "dev", "-c", program], capture_output=True, timeout=60)
    assert (ended.returncode, ended.stderr) == (0, b"")
    assert [job.attempt for job in queue.take(wait=30)] == [2]


@pytest.mark.processes
@pytest.mark.parametrize("way", ["undo", "put-back", "restore"])
def test_a_job_that_is_brought_back_is_free_within_a_ttl(cluster, clerk, way, tmp_path) -> None:
    cluster.run("admin", "retain", "q/")
    queue = clerk.queue("q", ttl=TTL)
    queue.put("job")
    (job,) = queue.take()
    if way == "undo":
        time.sleep(0.01)  # The period of the undo must begin after the claim, and its times are in ms.
        since = time.time()
        queue.finish(job)
        assert clerk.undo("q/", since=since, partial=True).counts["restored"] >= 2
    else:
        cluster.run("backup", "create", str(tmp_path))
        cluster.clear()
        cluster.run(*(["restore"] if way == "restore" else ["backup", "put-back"]), str(tmp_path))
    with pytest.raises(ClaimLost):
        queue.finish(job)
    assert all(ttl <= TTL for _, ttl in clerk.ttls(prefix="q/"))
    assert [(again.id, again.attempt) for again in clerk.queue("q", ttl=TTL).take(wait=30)] == [(job.id, 2)]


@pytest.mark.processes
def test_a_user_works_with_the_queues_within_its_prefix() -> None:
    with LiveCluster(groups=1, shards=1, replicas=1, controllers=1) as cluster:
        cluster.run("admin", "user", "add", "root", "--role", "admin")
        logins = {
            role: Login(
                role, cluster.run("admin", "user", "add", role, "--role", role, "--prefix", "app/q/").strip()
            )
            for role in ("read-write", "read-only")
        }
        cluster.run("admin", "access", "enable")
        writer, reader = (ShardClerk(cluster.controllers, login=login) for login in logins.values())
        with writer, reader, ThreadPoolExecutor(1) as pool:
            queue = writer.namespace("app/").queue("q", ttl=600, max_attempts=1)
            waiting = pool.submit(queue.take, wait=30)
            queue.put("job", delay=0.3)
            queue.retry(*waiting.result())
            assert queue.put_back(*queue.buried()) == 1 and reader.queue("app/q").stats().waiting == 1
            for denied in (
                reader.queue("app/q").take,
                reader.queue("app/q").purge,
                writer.queue("app/q2").take,
            ):
                with pytest.raises(PermissionDenied):
                    denied()
            queue.finish(*queue.take(wait=0))

            queue.put("buried")
            queue.retry(*queue.take(wait=0))
            for role, status, remaining in (("read-only", 1, 1), ("read-write", 0, 0)):
                with mock.patch.dict(os.environ, SHARDKV_USER=role, SHARDKV_TOKEN=logins[role].token):
                    result = run(cluster, "queue", "app/q", "--discard", "all", "--yes")
                forget()
                assert (result.exit_code, queue.stats().buried) == (status, remaining), result.output
