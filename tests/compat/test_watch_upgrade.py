"""A watch whose polls stay open gets each change once in a half-upgraded group, whichever release leads."""

from contextlib import ExitStack

import pytest

from bench.live import LiveCluster
from shardkv import Synced
from tests.compat.feature_levels import upgrade
from tests.compat.releases import LAST_RELEASE, code_of

pytestmark = pytest.mark.processes

NEW, OLD, OTHER_OLD = range(3)  # The replicas' positions in the group.
CHANGES = 40  # So many single changes outlast the longest open poll.


class Watcher:
    """A watch that begins at a given replica, and records where it polls and gets partial replies."""

    def __init__(self, clerk, address):
        clerk.get("key")
        self.polled, self.pushing = set(), set()
        manager = clerk._core._watches
        poll, on_partial_reply = manager._poll, manager._on_partial_reply
        current = ""

        def record_poll(address, request):
            nonlocal current
            self.polled.add(current := address)
            return poll(address, request)

        def record_partial_reply(*arguments):
            self.pushing.add(current)
            on_partial_reply(*arguments)

        manager._first_replica = lambda *_: address
        manager._poll, manager._on_partial_reply = record_poll, record_partial_reply
        self.events = clerk.watch("key", synced=True)
        while not isinstance(self.events.next(30), Synced):
            pass


def test_a_watch_gets_each_change_once_while_old_and_new_replicas_take_turns_to_lead(
    tmp_path_factory, monkeypatch
):
    monkeypatch.setenv("PYTHONPATH", str(code_of(LAST_RELEASE, tmp_path_factory)))
    with LiveCluster(groups=1, shards=1, controllers=1) as cluster, ExitStack() as stack:
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(1, NEW)})
        plan = cluster.cluster()
        addresses = plan.addresses("group", 1)
        writer, watchers = stack.enter_context(cluster.clerk()), []

        def lead(position):
            cluster.run("admin", "transfer-leader", "1", str(position + 1))

        def watch_at(position):
            watchers.append(Watcher(stack.enter_context(cluster.clerk()), addresses[position]))
            return watchers[-1]

        def write_singly():
            for _ in range(CHANGES):
                value = b"%d" % writer.incr("key")
                assert [each.events.next(30).value for each in watchers] == [value] * len(watchers)

        lead(NEW)
        at_new, _ = watch_at(NEW), watch_at(OLD)
        write_singly()
        assert at_new.pushing == {addresses[NEW]}

        lead(OTHER_OLD)
        visitor = watch_at(NEW)
        write_singly()
        assert visitor.pushing == {addresses[NEW]} and addresses[OTHER_OLD] in visitor.polled

        # The visitor returns with a cursor from the old leader.
        plan.kill(next(each for each in plan.processes if (each.gid, each.index) == (1, OTHER_OLD)))
        write_singly()
        lead(NEW)
        write_singly()
