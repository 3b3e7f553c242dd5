"""Bugs in locks: in the clerks that hold them, and in the queue of waiters."""

from dataclasses import replace
from math import inf

import pytest

from shardkv.client.coordination.leases import LeaseKeepAlive
from shardkv.client.coordination.renewals import RenewalScheduler
from shardkv.server.contention import lock_queues
from shardkv.server.contention.lock_queues import LockQueues
from shardkv.state.locks import Locks
from shardkv.wire.kv.lock_queue import NO_TICKET
from shardkv.wire.kv.ttl import TAKES_OVER


def a_cancelled_call_leaves_its_lock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseKeepAlive, "_on_late_reply", lambda self, held, answer: None)


def a_forked_child_releases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseKeepAlive, "is_forked", False)


def a_slow_acquisition_does_not_wake_the_scheduler(patch: pytest.MonkeyPatch) -> None:
    call_by = RenewalScheduler.call_by

    def call_unless_asleep(self: RenewalScheduler, time: float) -> None:
        if self._call_at == inf:
            call_by(self, time)

    patch.setattr(RenewalScheduler, "call_by", call_unless_asleep)


def a_release_gives_up_after_a_minute(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseKeepAlive, "_release_again", lambda self, lease: None)


def _skip_if(patch: pytest.MonkeyPatch, method: str, condition) -> None:
    original = getattr(LeaseKeepAlive, method)
    patch.setattr(
        LeaseKeepAlive, method, lambda self, lease: None if condition(lease) else original(self, lease)
    )


def a_lock_is_not_renewed(patch: pytest.MonkeyPatch) -> None:
    _skip_if(patch, "_renew", lambda lease: not lease.is_registration)


def a_registration_is_not_renewed(patch: pytest.MonkeyPatch) -> None:
    _skip_if(patch, "_renew", lambda lease: lease.is_registration)


def a_lost_registration_is_not_restored(patch: pytest.MonkeyPatch) -> None:
    _skip_if(patch, "_renew", lambda lease: not lease.is_owned)


def a_registration_is_renewed_after_its_block(patch: pytest.MonkeyPatch) -> None:
    _skip_if(patch, "release_in_background", lambda lease: lease.is_registration)


def _change_options(patch: pytest.MonkeyPatch, **changes: float) -> None:
    patch.setattr(LockQueues.__init__, "__defaults__", (replace(lock_queues.DEFAULT_OPTIONS, **changes),))


def a_dead_waiter_keeps_its_turn(patch: pytest.MonkeyPatch) -> None:
    _change_options(patch, absence_seconds=1e9)


def a_new_leader_does_not_wait_for_the_waiters(patch: pytest.MonkeyPatch) -> None:
    _change_options(patch, rebuild_seconds=0.0)


def the_newest_waiter_is_first(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lock_queues, "insort", lambda line, waiter, key: line.insert(0, waiter))


def a_returning_waiter_loses_its_place(patch: pytest.MonkeyPatch) -> None:
    join = LockQueues._join
    patch.setattr(LockQueues, "_join", lambda self, queue, waiter, _: join(self, queue, waiter, NO_TICKET))


def tickets_ignore_migrations(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lock_queues, "_epoch_of", lambda descriptor: 1)


def all_waiters_get_a_turn(patch: pytest.MonkeyPatch) -> None:
    def give_turns(self: LockQueues, queue: lock_queues.LockQueue, released: bytes | None = None) -> None:
        for waiter in queue.line if not queue.tokens else ():
            waiter.turn = queue.keys[0]
            waiter.wake()

    patch.setattr(LockQueues, "_give_turns", give_turns)
    patch.setattr(LockQueues, "_revoke_turn", lambda self, queue, waiter: setattr(waiter, "turn", None))


def exclusion_relies_on_the_queue(patch: pytest.MonkeyPatch) -> None:
    """A HOLD always succeeds, which only a client that ignores the queue can notice."""
    hold = Locks._hold
    patch.setattr(
        Locks,
        "_hold",
        lambda self, shard, key, ttl, flags, *rest: hold(self, shard, key, ttl, flags | TAKES_OVER, *rest),
    )
