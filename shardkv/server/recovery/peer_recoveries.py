"""Keeps a group from deleting its copy of a shard on a reply that a peer's recovery has made false.

A group deletes its copy once a peer reports a newer one. If that peer is recovered meanwhile, it may be left
with an older copy, which it deletes in turn because it sees ours. So a recovered group announces itself before
it reads our copies. From then on, we act on no reply that we requested before the announcement.
"""

from shardkv.raft import Term
from shardkv.shardctrler.shard_map import Gid


class PeerRecoveries:
    """Counts the announcements. Read `count` before a request, and discard the reply if it has changed."""

    def __init__(self) -> None:
        self.count = 0
        self._terms: dict[Gid, Term] = {}

    def on_announced(self, gid: Gid, term: Term) -> None:
        """Record that this group is recovering in this term.

        A repetition does not count, or two recovering groups could interrupt each other for ever.
        """
        if self._terms.get(gid) != term:
            self._terms[gid] = term
            self.count += 1
