"""Gated commits, which let their caller read other keys at the instant of the commit without locking those.

This is the order of Silo's commit protocol: lock the write set, then examine the read set, then decide. The
groups of the other keys take no part in the commit, so their failure can only abort it, and leaves no lock.

A two-phase commit is decided as soon as all parts have voted yes. So a gated one has a further part, the
*gate*, which only expects an unused key to be absent. The coordinator sends it once all other parts have voted
yes and the caller's function has agreed. Until the gate has voted, nobody can have committed the transaction,
so if it commits at all, its keys were locked during the whole function. It can therefore count as taking effect
at any instant of that function.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from shardkv.wire.kv.transactions import Body

GATE_SUFFIX = b"\0gate"  # A written key with this suffix is in the user's prefixes, and usually in its shard.


@dataclass(frozen=True, slots=True)
class GatedBody(Body):
    """A transaction that commits only if `while_locked` returns True. Otherwise it has a conflict.

    The function runs once in each attempt that has locked all keys. It must not raise an error, and should
    return soon, because the servers abort a transaction that stays undecided.
    """

    gate_key: bytes = field(kw_only=True)
    while_locked: Callable[[], Awaitable[bool]] = field(kw_only=True)

    @property
    def needs_votes(self) -> bool:
        return True

    @property
    def gate(self) -> Body:
        return Body(expected=((self.gate_key, None),))
