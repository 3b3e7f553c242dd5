"""Why the controllers reject an admin request: a code for programs, and a text for people. Pure.

The codes appear in `AdminReply.refusal` and in the JSON output of commands, so a released code never changes. A
newer server may send a code that a client does not have, so clients treat codes as plain strings.
"""

from enum import StrEnum


class RejectionCode(StrEnum):
    """The code of a rejection."""

    ALREADY_THERE = "AlreadyThere"
    AUTO_OFF = "AutoOff"
    BAD_QUOTA = "BadQuota"
    BAD_REQUEST = "BadRequest"
    BAD_USER = "BadUser"
    DIFFERENT_GROUPS = "DifferentGroups"
    DUPLICATE_GROUP = "DuplicateGroup"
    IN_DOUBT = "InDoubt"
    KEY_OUTSIDE_SHARD = "KeyOutsideShard"
    LAST_GROUP = "LastGroup"
    MOVING = "Moving"  # The client gives this code when it stops waiting for `locating/split_merge_gate.py`.
    NO_ADMIN = "NoAdmin"
    NO_NEIGHBOUR = "NoNeighbour"
    OTHER_INCARNATION = "OtherIncarnation"
    OUTDATED = "Outdated"
    PINNED = "Pinned"
    SESSION_EXPIRED = "SessionExpired"
    TOO_LARGE = "TooLarge"
    TOO_MANY_QUOTAS = "TooManyQuotas"
    TOO_MANY_USERS = "TooManyUsers"
    UNSAFE = "Unsafe"  # The request could do harm. See `shardkv_ops/process/cluster_wide/preflight.py`.
    UNKNOWN_GROUP = "UnknownGroup"
    UNKNOWN_NODE = "UnknownNode"
    UNKNOWN_QUOTA = "UnknownQuota"
    UNKNOWN_SHARD = "UnknownShard"
    UNKNOWN_USER = "UnknownUser"
    USER_EXISTS = "UserExists"


class AdminRejection(Exception):
    """The request is invalid in the current state. It has changed nothing."""

    def __init__(self, kind: RejectionCode, text: str) -> None:
        super().__init__(text)
        self.kind = kind


def unknown_shard(shard: int, num: int) -> AdminRejection:
    return AdminRejection(
        RejectionCode.UNKNOWN_SHARD,
        f"configuration {num} has no shard {shard}; `shardkv admin query` lists the shards",
    )


def unknown_group(gid: int, num: int) -> AdminRejection:
    return AdminRejection(
        RejectionCode.UNKNOWN_GROUP,
        f"configuration {num} has no group {gid}; `shardkv admin query` lists the groups",
    )
