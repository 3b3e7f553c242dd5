"""Memberships and messages that carry incarnations."""

from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import AppendEntries, Envelope, RequestVote

THREE = {1: "n1", 2: "n2", 3: "n3"}


def known(disks: dict[int, int]) -> Membership:
    return Membership(frozenset(THREE), addresses=THREE, incarnations=disks)


def envelope(sender: int, message: object, disk: int, addressed: int = 0, term: int = 1) -> Envelope:
    return Envelope(sender, 1, term, message, disk, addressed)  # type: ignore[arg-type]


ASK = RequestVote(pre=True, last_log_index=0, last_log_term=0)
HEARTBEAT = AppendEntries(0, 0, (), 0, 0)
