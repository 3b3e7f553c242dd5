"""Builders of the common test doubles. Each double rejects calls that the real class would reject."""

import asyncio
import inspect
import re
from contextlib import contextmanager, nullcontext
from types import MethodType, SimpleNamespace
from unittest.mock import create_autospec

from shardkv.raft.node import DiskSpace
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.space import Space
from shardkv.raft.quiet_groups.timekeeper import Timekeeper
from shardkv.raft.replica import Replica
from shardkv.server.cluster_time.service import ClusterTime
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.interface import Dialer
from shardkv_ops.admin.session import Session


def double_of(real_class, **members):
    """An object with only these members of `real_class`. Its methods are mocks that call the given functions.

    An autospec of the whole class would lack the attributes that `__init__` sets, and each property that the
    test has not set would silently be true.
    """
    for name, value in members.items():
        real = getattr(real_class, name, None)
        if inspect.isfunction(real):
            bound = MethodType(real, object())  # Its signature has no `self`.
            members[name] = create_autospec(bound, side_effect=value)
        elif not hasattr(real_class, name):
            attributes = re.findall(r"self\.(\w+)", inspect.getsource(real_class.__init__))
            assert name in attributes, f"{real_class.__name__} has no attribute {name}"
    return SimpleNamespace(**members)


def disk_space(level=Space.ENOUGH, free_bytes=0):
    """A replica's `DiskSpace` after this measurement."""
    space = DiskSpace(core=None)
    space.level, space.free_bytes = level, free_bytes
    return space


def replica_double(**members):
    """A `Replica` that is a healthy leader, except where `members` says otherwise."""
    healthy_leader = {
        "is_leader": True,
        "term": 1,
        "is_stalled": False,
        "state_lost": False,
        "membership": Membership.of({1: "replica:1"}),
        "disk_space": disk_space(),
        "check_serving": lambda: None,
        "await_commits": lambda is_awaiting: None,
        "read_barrier": lambda: None,
        "guard_read": nullcontext,
    }
    return double_of(Replica, **healthy_leader | members)


def cluster_time_double():
    """A `ClusterTime` that needs no poll."""
    return double_of(ClusterTime, has_voted=True, is_in_doubt=lambda: False, observe=lambda time_ms: None)


@contextmanager
def keeping_time(timer):
    """Run a timer as the `Timekeeper` of a leader with enough disk space does."""
    replica = replica_double(is_disk_full=False, spawn=lambda work: None)
    keeper = Timekeeper(replica, timer)
    keeper.on_state_change()
    task = asyncio.ensure_future(*replica.spawn.call_args.args)
    try:
        yield
    finally:
        task.cancel()


def dialer_double(call):
    dialer = Dialer()
    dialer.call = double_of(Dialer, call=call).call
    return dialer


def controller_double(**members):
    return double_of(ControllerClient, **{"unconfirmed": (), "unconfirmed_groups": ()} | members)


def admin_session(**controller_members):
    """A real `Session` that can reach only a double of the controllers' client."""
    session = Session(("controller:1",), Dialer())
    session.controller = controller_double(**controller_members)
    return session


async def inline(work, *arguments):
    """Stands in for `asyncio.to_thread`, and does the work in the calling thread."""
    return work(*arguments)
