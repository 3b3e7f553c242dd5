"""Decides when a watcher polls the leader, which learns of a commit one message before the followers. Pure.

The leader also limits the rate of writes, so watchers begin at random replicas. One that receives changes one
by one then *visits* the leader. It returns for good if the leader has many watchers, if a poll fails there, or
if changes come in bulk.

A clerk that only watches has no other call that would correct its guess of the leader. So a replica that does
not lead names the leader, and the watcher may try again there.
"""

BULK_CHANGES = 8  # With more changes in one reply, the leader's CPU time matters more than one message's delay.


class LeaderVisit:
    """One watcher's visit to the leader of a group."""

    def __init__(self) -> None:
        self._home = ""  # The replica to return to. It is empty before the visit.
        self.is_active = False
        self.named_leader = ""  # The leader that the last redirect has named, if any.

    @property
    def has_begun(self) -> bool:
        return bool(self._home)

    def begin(self, home: str) -> None:
        self._home, self.is_active = home, True

    def end(self) -> str:
        """Return the replica at which the watcher continues."""
        self.is_active = False
        return self._home

    def on_redirect(self, leader: str) -> str:
        """Like `end` at a replica that does not lead, after which the visit may begin again."""
        home = self.end()
        self._home, self.named_leader = "", leader
        return home
