"""Ownership of a lock object: which acquisition the end of a block, or a call of `release`, gives up.

`__exit__` gets nothing from `__enter__`, and a pool may run the two in different threads. These rules hold
whoever calls them:

1. The end of a block releases only what a block has acquired, and `release` only what `acquire` has.
2. A lock or a registration has at most one acquisition at a time. So rule 1 leaves only one candidate.
3. An open block of a semaphore keeps its slot. A `with` statement or an `ExitStack` releases the slot that it
   has taken. Any other end, as by a call of `__exit__`, releases the slot of the newest other block that its
   request has begun (`reentry.py`). If there is none, all slots stay until the object's last block ends.
4. A thread cannot be cancelled, and may read `lost` from the shared object. The loss of any block's slot is
   therefore a loss for all open blocks, and no block begins until they have ended. Tasks share a loss only
   after a block has ended in a task that had none open.

Only the event loop of the clerk's core changes this state. Other threads read copies of its lists.
"""

import asyncio
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakSet

from shardkv.client.coordination.leases import Caller, Lease, LeaseKeepAlive
from shardkv.client.coordination.reentry import CallSite


@dataclass(eq=False)
class Acquisition:
    """One caller's use of a lock object."""

    caller: Caller
    owner: object  # The task that has asked for it, or the thread if there was no task.
    keep_alive: LeaseKeepAlive
    lost: Any  # An event of `threading` or of `asyncio`.
    # The lock object, unless its collection may release the lease. The collection of a blocking clerk releases
    # its locks too, so this reference keeps a lock held although the program has dropped both.
    lock: object
    opener: CallSite | None = None  # Only the block of a semaphore has this.
    lease: Lease | None = None  # It is set from the grant until the release.
    task: asyncio.Task[object] | None = None  # The task that a loss cancels.
    cancelling: int = 0  # That task's pending cancellations at the start of the block.
    has_cancelled: bool = False

    @property
    def is_stale(self) -> bool:
        """Whether it belongs to the parent process or to a closed event loop, so that nobody can release it."""
        return self.keep_alive.is_forked or self.keep_alive.loop.is_closed()


class Release(NamedTuple):
    """What a caller has given up."""

    leases: list[Lease]  # The caller must release these.
    is_lost: bool = False  # Whether the caller shares the loss of another slot.
    cohort: Cohort | None = None  # The blocks that share a loss which only the release reveals.


class Cohort:
    """The blocks of an object between two moments at which it has none open."""

    def __init__(self, shares_losses: bool) -> None:
        self.shares_losses = shares_losses
        self.is_lost = False
        self.unpaired_ends = 0  # The blocks that have ended, but whose slots are kept.
        # A block that seems to have ended may be open, so its event stays for as long as anybody can read it.
        self.events = WeakSet[Any]()

    def on_lost(self) -> None:
        if self.shares_losses:
            self.is_lost = True
            for event in list(self.events):
                event.set()


class Holders:
    """The acquisitions that one lock object holds."""

    def __init__(self, slots: int, has_threads: bool) -> None:
        """`slots` is 0 unless the object is a semaphore."""
        self._slots, self._capacity = slots, slots or 1
        self._shares_losses = has_threads and slots > 1
        # The oldest comes first. A registration is here, without a lease, while its key is being written.
        self._acquisitions: list[Acquisition] = []
        self._cohort = Cohort(self._shares_losses)

    # ---- For any thread

    def granted(self, is_block: bool | None = None) -> list[Acquisition]:
        """Return the acquisitions that have a lease: all, or only those of blocks or of `acquire`."""
        return [
            each for each in self._acquisitions[:] if each.lease and is_block in (None, each.caller.is_block)
        ]

    # ---- For the event loop

    def is_filled_by(self, caller: Caller) -> bool:
        """Return whether the caller would wait for itself, because it has all that this object can hold."""
        if not caller.is_dedicated or self._cohort.unpaired_ends:
            return False
        # A dispatcher may acquire a semaphore's slots for its workers to release, so only blocks count there.
        held = self.granted(is_block=True) if self._slots else self.granted()
        return sum(each.caller.runner is caller.runner for each in held) >= self._capacity

    def has_room_for(self, acquisition: Acquisition) -> bool:
        if acquisition.caller.is_block and self._cohort.is_lost:
            return False
        return len(self._acquisitions) < self._capacity

    def waits_for_own_block(self, acquisition: Acquisition) -> bool:
        """Return whether a new block would wait for the end of a lost block of its own task or thread."""
        is_delayed = acquisition.caller.is_block and self._cohort.is_lost
        return is_delayed and newest_of(acquisition.owner, self.granted(is_block=True)) is not None

    def add(self, acquisition: Acquisition) -> None:
        self._acquisitions.append(acquisition)
        if acquisition.caller.is_block:
            self._cohort.events.add(acquisition.lost)

    def forget_stale(self) -> None:
        for each in self._acquisitions[:]:
            if each.is_stale:
                self.remove(each)

    def on_lost(self, acquisition: Acquisition, is_closing: bool) -> None:
        """Report the loss of a lease. The closing of the clerk cancels no task."""
        acquisition.lost.set()
        if acquisition.caller.is_block:
            self._cohort.on_lost()
        if acquisition.task is not None and not is_closing:
            acquisition.has_cancelled = True
            acquisition.task.cancel()

    def ending_block(self, end: CallSite | None) -> Acquisition | None:
        """Return the acquisition whose block ends at `end`, if that is known. Only a semaphore needs `end`."""
        blocks = self.granted(is_block=True)
        if end is None or len(blocks) == 1:
            return next(iter(blocks), None)
        openers = {each: each.opener for each in reversed(blocks) if each.opener is not None}
        for block, opener in openers.items():
            if end.is_in_statement_of(opener) or end.is_in_exit_stack_of(opener):
                return block
        wrapped = {block: opener for block, opener in openers.items() if not opener.is_statement}
        for block, opener in wrapped.items():
            if len(wrapped) == 1 or (opener.runner is end.runner and end.continues(opener)):
                return block
        return None

    def end_block(self, end: CallSite | None) -> Release:
        """End one block."""
        blocks, cohort, block = self.granted(is_block=True), self._cohort, self.ending_block(end)
        if not blocks:
            return Release([])
        if block is None:
            cohort.unpaired_ends += 1
            cohort.shares_losses = True
        # A lease may have run out before the keep-alive has reported it.
        if any(each.lease and each.lease.is_lost for each in blocks):
            cohort.on_lost()
        leases = self._remove_kept() if block is None else self.remove(block)
        return Release(leases, cohort.is_lost, cohort)

    def remove(self, acquisition: Acquisition) -> list[Lease]:
        """Remove an acquisition, and return the leases to release. After the last block, those are all kept."""
        if acquisition not in self._acquisitions:
            return []
        leases = self._take(acquisition)
        return leases + self._remove_kept() if acquisition.caller.is_block else leases

    def _remove_kept(self) -> list[Lease]:
        """If no block is open any more, remove the slots that were kept, and return their leases."""
        blocks = self.granted(is_block=True)
        if len(blocks) > self._cohort.unpaired_ends:
            return []
        self._cohort = Cohort(self._shares_losses)
        return [lease for each in blocks for lease in self._take(each)]

    def _take(self, acquisition: Acquisition) -> list[Lease]:
        self._acquisitions.remove(acquisition)
        lease, acquisition.lease, acquisition.task = acquisition.lease, None, None
        acquisition.opener = None  # It may refer to frames, and so to their local variables.
        return [] if lease is None else [lease]


def newest_of(owner: object, acquisitions: list[Acquisition]) -> Acquisition | None:
    """Return the newest of the acquisitions that a task or thread has made."""
    return next((each for each in reversed(acquisitions) if each.owner is owner), None)
