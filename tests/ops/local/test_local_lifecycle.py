"""Which processes of a local cluster `up` and `down` start and stop. No real process runs."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import click
import pytest

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.local import local_lifecycle, startup
from shardkv_ops.admin.local.local_lifecycle import Lifecycle, NeedsRepair
from shardkv_ops.cli.run import up
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.processes import Process
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.secret_file import MANIFEST

NO_SUCH_PID = 1 << 30


class Machine:
    """A stopped cluster with data. It has one controller, and the groups 1 and 2 with one replica each."""

    def __init__(self, directory, monkeypatch):
        self.cluster = Cluster(directory)
        self.cluster.plan(controllers=1, groups=2, replicas=1, port=7600)
        for process in self.cluster.processes:
            Path(process.data).mkdir()
            (Path(process.data) / IDENTITY).touch()
        self.cluster.save()
        self.running = set()  # The numbers of the groups that run, with 0 for the controller.
        self.joined = {1, 2}
        self.unarchived = set()
        self.session_error = None
        self.notes = []
        self.lifecycle = Lifecycle(self.cluster, up._Connector(self.cluster), self.notes.append)
        monkeypatch.setattr(up, "with_session", self._with_session)
        monkeypatch.setattr(Process, "running", property(lambda process: process.gid in self.running))
        monkeypatch.setattr(Cluster, "start", lambda _, process: self.running.add(process.gid))
        monkeypatch.setattr(Cluster, "stop", self._stop)
        monkeypatch.setattr(local_lifecycle, "reasons_to_keep", self._reasons_to_keep)
        monkeypatch.setattr(local_lifecycle, "find_possibly_read", AsyncMock(return_value=self.unarchived))

    def start(self, error=None):
        """Return the groups that were started. `error` is the result of the wait for the shards."""
        self.lifecycle._wait_and_verify = Mock(side_effect=error)
        started = self.lifecycle.start(lambda: False, Mock())
        return [process.gid for process in started]

    def lose_disk(self, gid):
        (Path(self.cluster.processes[gid].data) / IDENTITY).unlink()

    def _stop(self, processes):
        stopped = self.running & {process.gid for process in processes}
        self.running -= stopped
        return len(stopped)

    def _with_session(self, work, controllers):
        assert 0 in self.running, "a query would wait for a controller that does not run"
        if self.session_error is not None:
            raise self.session_error
        config = SimpleNamespace(groups=self.joined)
        session = AsyncMock()
        session.overview.return_value = SimpleNamespace(config=config, members=dict)
        session.controller.query.return_value = config
        return asyncio.run(work(session))

    async def _reasons_to_keep(self, session, gids, timeout):
        return {gid: "it has not left" if gid in self.joined else "" for gid in gids}


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize(("joined", "restarted"), [({1, 2}, [0, 1, 2]), ({1}, [0, 1])])
def test_a_group_stays_stopped_only_if_it_had_left_before_the_stop(machine, joined, restarted):
    assert machine.start() == [0, 1, 2]
    machine.joined = joined
    assert (machine.lifecycle.stop(), machine.lifecycle.stop()) == (3, 0)
    assert machine.start() == restarted


@pytest.mark.parametrize(("joined", "restarted"), [({1, 2}, [2]), ({1}, [])])
def test_a_group_that_has_exited_is_restarted_unless_it_has_left(machine, joined, restarted):
    machine.running, machine.joined = {0, 1}, joined
    assert machine.start() == restarted


def test_a_group_that_has_left_and_exited_is_restarted_for_an_archiver(machine):
    machine.running, machine.joined = {0, 1}, {1}
    machine.unarchived.add(2)
    assert machine.start() == [2]
    machine.lifecycle.stop()  # Now the group runs, and its own reply says that it is not needed.
    assert machine.start() == [0, 1]


@pytest.mark.parametrize(("running", "counts"), [((), (3, 0)), ((0, 1), (1, 2)), ((0, 1, 2), (0, 3))])
def test_a_start_reports_the_started_and_the_running_processes_before_it_waits(machine, running, counts):
    machine.running, events = set(running), []
    machine.lifecycle._wait_and_verify = lambda *_: events.append("wait")
    machine.lifecycle.start(lambda: False, Mock(show_started=lambda *reported: events.append(reported)))
    assert events == [counts, "wait"]


def test_a_group_that_has_left_and_lost_its_disk_begins_anew(machine):
    machine.running, machine.joined = {0, 1}, {1}
    machine.lose_disk(2)
    assert machine.start() == [2] and 2 in machine.running
    (note,) = machine.notes
    assert "so it begins anew: `shardkv admin join 2 127.0.0.1:7602`" in note


@pytest.mark.parametrize("joined", [{1, 2}, {1}])
def test_a_lost_disk_gets_advice_and_stays_stopped_while_shards_are_missing(machine, joined):
    machine.joined = joined
    machine.lose_disk(2)
    with pytest.raises(NeedsRepair, match="a shard is missing"):
        machine.start(Failed("a shard is missing"))
    assert machine.running == {0, 1}
    assert "admin leave 2 --data-is-lost" in "\n".join(machine.notes)


def test_a_start_that_cannot_finish_stops_only_what_it_has_started(machine):
    machine.running = {0, 1}
    with pytest.raises(Failed, match=r"^the disk is full$"):
        machine.start(ClusterError("the disk is full"))
    assert machine.running == {0, 1}


@pytest.mark.parametrize("error", [ControllerUnavailable("no reply"), click.UsageError("add --tls-key")])
def test_a_cluster_that_cannot_be_queried_is_still_stopped(machine, error):
    machine.start()
    machine.session_error = error
    assert machine.lifecycle.stop() == 3 and not machine.running


def test_only_a_group_that_has_left_can_be_stopped_alone(machine):
    machine.start()
    machine.joined = {1}
    for gid, reason in ((1, "it has not left"), (3, "has no group 3")):
        with pytest.raises(Failed, match=reason):
            machine.lifecycle.stop_group(gid)
    assert machine.lifecycle.stop_group(2) == 1
    assert (machine.running, machine.cluster.left) == ({0, 1}, [2])


# ---- A detached start does not wait for `rebuild-map`


def overview_of(*, controller="in doubt", group="awaits the map", is_served=False, has_orphaned_pull=False):
    """An overview of configuration 5, with one shard in group 1. By default, it needs a rebuild."""
    recovery = SimpleNamespace(awaits_map=group == "awaits the map") if group != "is ahead" else None
    leader = SimpleNamespace(config_num=6 if group == "is ahead" else 5, recovery=recovery)
    controller_status = (
        SimpleNamespace(in_doubt=controller == "in doubt") if controller != "no leader" else None
    )
    return SimpleNamespace(
        config=SimpleNamespace(num=5),
        controllers={},
        unserved=lambda: [] if is_served else [SimpleNamespace(gid=1)],
        leaders=lambda: {1: leader},
        leader=lambda gid: controller_status,
        orphaned_pulls=["a pull"] if has_orphaned_pull else [],
    )


@pytest.fixture
def diagnosis(monkeypatch):
    monkeypatch.setattr(startup, "orphaned_pulls", lambda overview: overview.orphaned_pulls)
    monkeypatch.setattr(startup, "ownership_problems", lambda overview: [])


@pytest.mark.parametrize(
    ("state", "needs_rebuild"),
    [
        ({}, True),
        ({"group": "is ahead"}, True),
        ({"group": "awaits its peers"}, False),
        ({"controller": "no leader"}, False),
        ({"controller": "sure"}, False),
        ({"is_served": True}, False),
        ({"controller": "sure", "has_orphaned_pull": True}, True),
        ({"controller": "sure", "has_orphaned_pull": True, "is_served": True}, False),
    ],
)
def test_only_an_unserved_shard_that_waits_for_an_admin_needs_a_rebuild(diagnosis, state, needs_rebuild):
    with pytest.raises(Failed, match="repair this") if needs_rebuild else nullcontext():
        startup.check_needs_no_rebuild(overview_of(**state), overview_of(**state))


@pytest.mark.parametrize(("is_detached", "polls_passed"), [(True, 3), (False, 4)])
def test_a_detached_start_fails_at_the_second_poll_in_a_row_that_needs_a_rebuild(
    machine, diagnosis, monkeypatch, is_detached, polls_passed
):
    async def wait_ready(session, cluster, started, interrupted, admitted, on_poll, on_join):
        for is_served in (False, True, False, False):
            on_poll(overview_of(is_served=is_served))
        raise Failed("the wait has ended")

    monkeypatch.setattr(local_lifecycle, "wait_ready", wait_ready)
    machine.lifecycle.waits_for_rebuild = not is_detached
    shown = []
    with pytest.raises(NeedsRepair, match="repair this" if is_detached else "the wait has ended"):
        machine.lifecycle.start(lambda: False, Mock(waiting=lambda: nullcontext(shown.append)))
    assert len(shown) == polls_passed


# ---- `down` during a start


def start_with_pids(machine, monkeypatch, meanwhile):
    """Start the cluster. While that waits, `meanwhile` gets the plan as another command would load it."""

    def start(cluster, process):
        machine.running.add(process.gid)
        process.pid = NO_SUCH_PID
        cluster.save()

    async def wait_ready(*_):
        await meanwhile(Cluster.load(machine.cluster.directory))

    monkeypatch.setattr(Cluster, "start", start)
    monkeypatch.setattr(local_lifecycle, "wait_ready", wait_ready)
    monkeypatch.setattr(local_lifecycle, "POLL_SECONDS", 0.001)
    machine.lifecycle.start(lambda: False, Mock(waiting=nullcontext))


@pytest.mark.parametrize("step", ["stopping", "stopped", "deleted"])
@pytest.mark.parametrize("wait_fails", [False, True])
def test_down_ends_a_start_that_still_waits(machine, monkeypatch, step, wait_fails):
    async def down(saved):
        for process in saved.processes:
            process.stopping, process.pid = step == "stopping", process.pid if step == "stopping" else 0
        saved.save()
        if step != "stopping":
            machine.running.clear()
        if step == "deleted":
            (saved.directory / MANIFEST).unlink()
        if wait_fails:
            raise ControllerUnavailable("no reply")
        await asyncio.Event().wait()

    machine.lose_disk(2)
    with pytest.raises(Failed, match=r"^another command has stopped the cluster while it was starting$"):
        start_with_pids(machine, monkeypatch, down)
    assert not machine.notes


@pytest.mark.parametrize("event", ["one group is stopped", "all have exited", "the plan is gone"])
def test_no_other_event_counts_as_down(machine, monkeypatch, event):
    async def meanwhile(saved):
        if event == "one group is stopped":
            saved.processes[2].stopping = True
            saved.save()
        elif event == "all have exited":
            machine.running.clear()
        else:
            (saved.directory / MANIFEST).unlink()
        raise Failed("a shard is missing")

    with pytest.raises(NeedsRepair, match="a shard is missing"):
        start_with_pids(machine, monkeypatch, meanwhile)
