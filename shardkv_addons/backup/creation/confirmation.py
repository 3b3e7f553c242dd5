"""Confirms the data of a backup with the digests of a group's replicas. This module does no I/O.

The replica that was read may have undetected corruption, such as a scan that ends too early. So if there are
other replicas, they must confirm the data: the backup must match the majority of those that replied. If the
source differs from the majority, another replica is read. If no majority agrees, no backup is made.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from shardkv.state.digests import Digest, ShardRange
from shardkv.wire.util.text import format_ranges
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.source import SourceLost
from shardkv_ops.observe.collecting.consistency_check import GroupCheck
from shardkv_ops.observe.symptoms.phrases import MAX_SIMILAR

Digests = Mapping[ShardRange | None, Digest]


class SourceDiffers(BackupError):
    """The replica at `address` was read, but its data differs from the majority's: read another replica."""

    def __init__(self, address: str, text: str) -> None:
        super().__init__(text)
        self.address = address


@dataclass
class Confirmation:
    """The replicas that have the same data as the backup, and those that differ."""

    replicas: list[str]
    differing: dict[str, str] = field(default_factory=dict)  # This describes each difference, by address.
    unconfirmed_reason: str = ""  # This explains why no second replica confirmed the data.


def confirm_copy(sources: Collection[str], written: Digests, check: GroupCheck) -> Confirmation:
    """Like `confirm`, but the data may come from several replicas, and these may be gone."""
    matching = [address for address, reply in check.replicas.items() if reply.digests == written]
    # Any replica with the same data can stand in for a source that has no digest.
    candidates = [*sorted(sources), *matching]
    source = next((each for each in candidates if each not in check.not_compared), candidates[0])
    try:
        return confirm(check.gid, source, written, check)
    except SourceDiffers:
        if len(sources) == 1:
            raise
        # It is unknown which of them has sent the wrong pages, so none is excluded from the next attempt.
        raise SourceLost(f"the data from {', '.join(sorted(sources))} differs from the majority's") from None


def confirm(gid: int, source: str, written: Digests, check: GroupCheck) -> Confirmation:
    """Compare the written data with the members' digests, by the count and digest of each shard.

    Raises SourceLost, SourceDiffers, BackupError.
    """
    by_replica = {address: reply.digests for address, reply in check.replicas.items() if not reply.failure}
    if source not in by_replica:
        reason = check.not_compared.get(source, "the replica is not a member")
        raise SourceLost(f"group {gid}: {source} was read, but has no digest to compare: {reason}")
    same = sorted(address for address, digests in by_replica.items() if digests == written)
    others = {address: digests for address, digests in by_replica.items() if digests != written}
    if not others:
        is_alone = len(same) == 1
        return Confirmation(same, unconfirmed_reason=_unconfirmed_reason(check) if is_alone else "")
    if 2 * len(same) > len(by_replica):
        differing = {at: _describe_difference(gid, at, digests, written) for at, digests in others.items()}
        return Confirmation(same, differing)

    # The written data has no majority. If other data has one, another replica can give a correct backup.
    votes = Counter(tuple(digests.values()) for digests in by_replica.values())
    ((most_common, count),) = votes.most_common(1)
    if 2 * count > len(by_replica) and count > 1:
        agreed = next(digests for digests in by_replica.values() if tuple(digests.values()) == most_common)
        raise SourceDiffers(source, _describe_difference(gid, source, written, agreed))
    address, digests = next(iter(others.items()))
    raise BackupError(
        f"{_describe_difference(gid, address, digests, written)}: no majority of "
        f"{', '.join(sorted(by_replica))} agrees, so no backup was made; `shardkv admin check` shows more"
    )


def describe_unconfirmed(confirmations: Mapping[int, Confirmation]) -> list[str]:
    """The warnings about the groups that no second replica confirmed. Many with one reason share a line."""
    by_reason: dict[str, list[int]] = {}
    for gid, confirmation in sorted(confirmations.items()):
        if confirmation.unconfirmed_reason:
            by_reason.setdefault(confirmation.unconfirmed_reason, []).append(gid)
    lines = []
    for reason, gids in by_reason.items():
        if len(gids) <= MAX_SIMILAR:
            lines += [f"group {gid}: {reason}" for gid in gids]
        else:
            lines.append(f"each of the groups {format_ranges(gids)}: {reason}")
    return lines


def _unconfirmed_reason(check: GroupCheck) -> str:
    if len(check.started.members) == 1:
        return "no second replica confirmed the data, because the group has only one"
    unreachable = "; ".join(f"{address}: {reason}" for address, reason in sorted(check.not_compared.items()))
    return f"no second replica confirmed the data ({unreachable})"


def _describe_difference(gid: int, address: str, own: Digests, others: Digests) -> str:
    """Describe the first difference between one replica and the others."""
    key_range = next(key_range for key_range in own if own[key_range] != others[key_range])
    where = "the group's own records" if key_range is None else f"shard {key_range.shard}"
    one, other = own[key_range], others[key_range]
    return (
        f"group {gid}: the replica at {address} differs from the others in {where}: {one.pairs:,} pairs with "
        f"digest {one.value.hex()}, the others have {other.pairs:,} with {other.value.hex()}"
    )
