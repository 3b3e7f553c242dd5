"""The errors and warnings of an undo that cannot revert everything. This module is pure.

The change log does not say which writes belong to one transaction. So whenever an undo reverts some keys and
leaves others, it may revert only a part of a transaction.
"""

from __future__ import annotations

from shardkv.client.errors import ChangesLost, UndoConflict
from shardkv.client.requests import quoted, watch_range
from shardkv.client.undo.results import UndoOutcome, UndoResult
from shardkv.shardctrler.shard_map import Retention
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.watches import Span
from shardkv.wire.util.text import plural

NAMED_KEYS = 3  # An error names this many keys for each cause.
# A strict undo does not begin if any key has one of these outcomes.
CONFLICTS = {
    UndoOutcome.WRITTEN_LATER: "would be skipped as written later",
    UndoOutcome.MADE_PERMANENT: "cannot be reverted safely after being made permanent",
}


def check_no_conflict(found: UndoResult[bytes], written_back: int) -> None:
    """Raise UndoConflict if any of these keys was written after the period, or has lost its TTL."""
    causes = [
        f"{_name_keys(found, outcome)} {reason}"
        for outcome, reason in CONFLICTS.items()
        if found.counts[outcome]
    ]
    advice = "To go on anyway"
    if written_back and (found.counts[UndoOutcome.RESTORED] or found.counts[UndoOutcome.DELETED]):
        causes.append(f"{plural(written_back, 'key is', 'keys are')} as before only because of a later write")
        advice += ", or to continue an interrupted undo"
    if not causes:
        return
    if not found.counts[UndoOutcome.MADE_PERMANENT]:
        advice = f"To revert later writes too, give a later --until. {advice}"
    raise UndoConflict(
        f"nothing was written, because {', and '.join(causes)}, so a transaction could be reverted only in "
        f"part. {advice}, leave out --strict (in Python, `strict`)"
    )


def added_ttl_warning(count: int) -> str:
    return (
        f"{plural(count, 'permanent key gets its', 'permanent keys get their')} earlier TTL again. If a later "
        "`expire` had removed that TTL, repeat that call"
    )


def transaction_warnings(result: UndoResult[bytes], written_back: int) -> list[str]:
    """Say why a transaction may be reverted only in part.

    `written_back` counts the keys that a later write has returned to their earlier state.
    """
    counts = result.counts
    reverted = counts[UndoOutcome.RESTORED] + counts[UndoOutcome.DELETED]
    skipped = sum(counts[each] for each in (*CONFLICTS, UndoOutcome.UNKNOWN_VALUE, UndoOutcome.UNKNOWN_TTL))
    warnings = []
    if skipped and (reverted or written_back):
        warnings.append(
            f"{plural(skipped, 'key is', 'keys are')} skipped. If a transaction wrote both a skipped key and "
            "a reverted one, only a part of it is undone. Check the skipped keys"
        )
    if written_back and reverted:
        warnings.append(
            f"{plural(written_back, 'key is', 'keys are')} as before only because of a later write. Unless an "
            "earlier undo made that write, a transaction may be reverted only in part"
        )
    return warnings


def check_gap(gap: str, span: Span, retention: Retention, is_partial: bool) -> str:
    """Explain a gap in the log, and raise that as ChangesLost unless `is_partial` is set."""
    retained = KeyRanges.of(watch_range(prefix, None, None) for prefix in retention.prefixes)
    has_retained_keys = retained.overlaps(*span)
    if not has_retained_keys:
        gap = "none of these keys has a retained history (see `shardkv admin retain`)"
    if not retained.covers(*span):
        gap += f". Check the prefix: {'only ' if retention.prefixes else ''}{retention.describe_keys()}"
    if is_partial:
        return gap
    if has_retained_keys:
        raise _incomplete(gap) from None
    raise ChangesLost(f"nothing was written, because {gap}") from None


def check_complete(found: UndoResult[bytes]) -> None:
    """Raise ChangesLost if the log lacks the earlier value or TTL of any of these keys."""
    causes = []
    if found.counts[UndoOutcome.UNKNOWN_VALUE]:
        causes.append(
            f"the previous value is unknown for {_name_keys(found, UndoOutcome.UNKNOWN_VALUE)}, because more "
            "than 16 MiB of values were replaced at once"
        )
    if found.counts[UndoOutcome.UNKNOWN_TTL]:
        causes.append(
            f"{_name_keys(found, UndoOutcome.UNKNOWN_TTL)} changed below feature level 7, where the log "
            "records neither TTLs nor registrations (`shardkv admin raise-level` fixes that for later "
            "changes). To write such keys back as permanent ones, give --assume-no-ttl (`assume_no_ttl=True`)"
        )
    if causes:
        raise _incomplete("; ".join(causes))


def _incomplete(cause: str) -> ChangesLost:
    return ChangesLost(
        f"nothing was written, because not everything can be undone: {cause}. To undo as much as possible, "
        "give --partial (in Python, `partial=True`)"
    )


def _name_keys(found: UndoResult[bytes], outcome: UndoOutcome) -> str:
    count = found.counts[outcome]
    names = ", ".join(map(quoted, found.keys[outcome][:NAMED_KEYS]))
    more = ", …" if count > NAMED_KEYS else ""
    return f"{plural(count, 'key')} ({names}{more})"
