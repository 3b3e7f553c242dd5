"""Runs random walks over the rules of key expiry, locks and watches, and checks that they find planted bugs.

Each planted bug has the seed of a walk that exposes it. `python -m tests.sim.test_coordination` searches for
those seeds again.
"""

from collections.abc import Callable, Iterable, Sequence

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.state import expiry, locks
from shardkv.state.expiry import Expiry
from shardkv.state.locks import Locks
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.timers import EXPIRY_ENTRY
from shardkv.wire.kv.frames import RELEASE, RENEW
from shardkv.wire.kv.ttl import pack_release
from tests.helpers.cases import cases
from tests.sim import coord_model
from tests.sim.coord_model import Violation

Patch = Callable[[pytest.MonkeyPatch], None]
WALKS = 5

# ---- Bugs in key expiry


def a_reminder_expires_a_renewed_key(patch: pytest.MonkeyPatch) -> None:
    right = Expiry.tick

    def tick(self: Expiry, *given) -> bool:  # type: ignore[no-untyped-def]
        for item, time in list(self._batch.walk(b"x", b"y")):
            _, reminder, fence = EXPIRY_ENTRY.unpack(time)
            self._batch.put(item, EXPIRY_ENTRY.pack(reminder, reminder, fence))
        return right(self, *given)

    patch.setattr(Expiry, "tick", tick)


def a_tick_counts_a_stall(patch: pytest.MonkeyPatch) -> None:
    right = Expiry.tick

    def tick(self: Expiry, tick: pb.Tick, *rest) -> bool:  # type: ignore[no-untyped-def]
        self.counted_ms += max(0, tick.passed_ms - expiry.MAX_TICK_MS)
        return right(self, tick, *rest)

    patch.setattr(Expiry, "tick", tick)


def the_time_before_a_write_counts(patch: pytest.MonkeyPatch) -> None:
    right = Expiry.set

    def set(self: Expiry, row: ShardDescriptor, keys: Sequence[bytes], ttls_ms: Iterable[int], *rest) -> None:  # type: ignore[no-untyped-def]
        right(self, row, keys, [ttl_ms - expiry.MAX_TICK_MS for ttl_ms in ttls_ms], *rest)

    patch.setattr(Expiry, "set", set)


def a_plain_put_keeps_the_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Expiry, "clear", lambda self, row, keys: None)


# ---- Bugs in locks


def whatever_is_there_is_released(patch: pytest.MonkeyPatch) -> None:
    right = Locks.apply

    def apply(self: Locks, row: ShardDescriptor, kind: int, key: bytes, value: bytes, *rest) -> bytes:  # type: ignore[no-untyped-def]
        fence = self._expiry.fencing_tokens([key])[0] or 1
        return right(self, row, kind, key, pack_release(fence) if kind == RELEASE else value, *rest)

    patch.setattr(Locks, "apply", apply)


def a_lost_lock_is_renewed(patch: pytest.MonkeyPatch) -> None:
    right = Locks.apply

    def apply(self: Locks, row: ShardDescriptor, kind: int, key: bytes, value: bytes, *rest) -> bytes:  # type: ignore[no-untyped-def]
        return right(self, row, kind, key, value, *rest) if kind != RENEW else b""

    patch.setattr(Locks, "apply", apply)


def a_hold_replaces_another(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "TAKES_OVER", locks.NUMBERED)


# Bugs in the model's own rules are given by name.
BUGS: dict[Patch | str, int] = {
    a_reminder_expires_a_renewed_key: 0,
    a_tick_counts_a_stall: 0,
    the_time_before_a_write_counts: 0,
    a_plain_put_keeps_the_time: 1,
    whatever_is_there_is_released: 7,
    a_lost_lock_is_renewed: 0,
    a_hold_replaces_another: 2,
    "ticks pile up": 3,
    "an expiry is not noted": 0,
    "an expiry is not in the journal": 21,
    "no rest for a new owner": 19,
    "closed shards expire keys": 2,
    "a retry is noted again": 0,
    "a renewal is not in the journal": 34,
    "a closed source answers any attempt": 29,
    "records do not move": 2,
    "times move as they are": 7,
    "fences do not move": 1,
    "watchers leave at the close": 18,
    "begins at the present after a move": 0,
    "a gap in the notes is ignored": 3,
    "a lagging replica sets the position back": 0,
    "a state without a read barrier": 1,
    "the lease counts from the last retry": 56,
    "the lease counts from the reply": 17,
    "a token of another cluster counts": 0,
    "a restore forgets the fences": 1,
    "the end of a restore is no new history": 0,
}


def is_found(bug: Patch | str, seed: int) -> str:
    """Return the violation that the walk finds with this bug, or an empty string."""
    with pytest.MonkeyPatch.context() as patch:
        if not isinstance(bug, str):
            bug(patch)
        try:
            coord_model.run_seed(seed, bug if isinstance(bug, str) else "")
        except Violation as found:
            return str(found)
    return ""


@pytest.mark.costly
@pytest.mark.parametrize("first", cases(range(0, 4 * WALKS, WALKS), fast=1))
def test_random_walks_find_no_fault(first: int) -> None:
    assert sum(coord_model.run_seed(first + seed)[0] for seed in range(WALKS)) > 50 * WALKS


@pytest.mark.parametrize(
    "bug", cases(BUGS, fast=3), ids=lambda bug: bug if isinstance(bug, str) else bug.__name__
)
def test_a_random_walk_finds_the_bug(bug: Patch | str) -> None:
    assert is_found(bug, BUGS[bug]), f"seed {BUGS[bug]} does not show it any more"
    coord_model.run_seed(BUGS[bug])  # The same walk passes without the bug.


if __name__ == "__main__":
    for each in BUGS:
        found = next(((seed, violation) for seed in range(500) if (violation := is_found(each, seed))), None)
        name = repr(each) if isinstance(each, str) else each.__name__
        print(f"    {name}: {found[0] if found else 'NOT FOUND'},  # {found and found[1]}", flush=True)
