"""Decides when a watcher polls the leader, which learns of a commit one message before the followers. Pure.

The leader also limits the rate of writes, so watchers begin at random replicas. One that receives changes one
by one then *visits* the leader. It returns for good if the leader has many watchers, if a poll fails there, or
if changes come in bulk.
"""

BULK_CHANGES = 8  # With more changes in one reply, the leader's CPU time matters more than one message's delay.


class LeaderVisit:
    """One watcher's only visit to the leader of a group."""

    def __init__(self) -> None:
        self._home = ""  # The replica to return to. It is empty before the visit.
        self.is_active = False

    @property
    def has_begun(self) -> bool:
        return bool(self._home)

    def begin(self, home: str) -> None:
        self._home, self.is_active = home, True

    def end(self) -> str:
        """Return the replica at which the watcher continues."""
        self.is_active = False
        return self._home
