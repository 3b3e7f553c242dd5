"""Which refusals the workloads accept from a cluster that has no quotas."""

from shardkv.client.errors import Busy, ShardKVError

# A young group replays its log from feature level 0. After a restart, its leader refuses calls with these words
# until it has applied the rise of its level.
BELOW_MIN_LEVEL = ("the new leader must first commit and apply its log", "must first rise from feature level")


def raise_unexpected_busy(error: ShardKVError) -> None:
    """Raise a plain `Busy` again, unless it comes from a leader that is below its minimum level."""
    if type(error) is Busy and not any(words in str(error) for words in BELOW_MIN_LEVEL):
        raise error
