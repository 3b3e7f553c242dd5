"""Why a slow leader gives way (`raft/protocol/pace.py`), as statuses and metrics name them."""

from enum import StrEnum


class Reason(StrEnum):
    """Why a leader gave way. The values appear in the status and in a metric."""

    SYNC = "sync"  # Its log's syncs were slow, or hung.
    APPLY = "apply"  # Committed entries waited to be applied, usually for reads from its disk.
    CPU = "cpu"  # Its process did not run for long periods.
    LINK = "link"  # Its entries or read rounds took long to reach a quorum.


DESCRIPTIONS = {
    Reason.SYNC: "a sync of its log",
    Reason.APPLY: "committed entries to be applied",
    Reason.CPU: "its process to run",
    Reason.LINK: "replies from the other replicas",
}
