"""Checks that a replica uses the newest membership in its log, also after a truncation (thesis §4.1)."""

from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import EntryKind
from shardkv.raft.replica import Replica


def check_membership(replica: Replica) -> None:
    """A wrong membership shows in an election or a commit only if further faults follow before a restart."""
    logged = [entry.data for entry in replica.stored_entries() if entry.kind is EntryKind.MEMBERSHIP]
    if logged:
        expected = Membership.decode(logged[-1])
        assert replica.membership == expected, f"replica {replica.id} uses {replica.membership}, not {expected}"
