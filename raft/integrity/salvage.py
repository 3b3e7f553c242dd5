"""Salvage of a corrupt log, so that `shardkv recover` can restart a group that has no intact replica.

The intact batches form *runs*, within which no sequence number is missing. A lost batch may have replaced any
earlier entries, so two runs cannot be joined. Salvage keeps the most up-to-date run that continues the state
machine. The result may lack votes and acknowledged entries, so it must never serve an ordinary member.
"""

import struct
from contextlib import suppress
from typing import NamedTuple

from shardkv.raft.integrity.extent import read_extent
from shardkv.raft.interfaces import Directory
from shardkv.raft.protocol.messages import HardState, SnapshotMeta
from shardkv.raft.replica import align_log_with_state
from shardkv.raft.wal import RecoveredLog, intact_batches, replay_batch


class Salvage(NamedTuple):
    """What is left of a corrupt log."""

    log: RecoveredLog  # It continues the state machine.
    # It lacks at least this many of the newest entries, because some intact batches follow a hole.
    dropped_entries: int


def salvage_log(directory: Directory, applied: SnapshotMeta) -> Salvage:
    """Read a corrupt log, and change nothing. `applied` is the state machine's last entry.

    Raises CorruptLog if the disk cannot read a segment, because that may pass. Raises CorruptState.
    """
    runs = _read_runs(directory)
    kept = RecoveredLog(base_index=applied.index, base_term=applied.term)
    for run in runs:
        if run.gap:
            run.replay_base(applied.index, applied.term)  # This closes the gap if the state covers it.
        if not run.gap:
            align_log_with_state(run, applied)
            kept = max(kept, run, key=lambda log: log.end)
    newest = max([kept, *runs], key=lambda log: log.end)
    # The lost batches may have had higher terms, of which the record of the extent can know.
    extent = read_extent(directory)
    terms = [run.hard_state.term for run in runs]
    terms += [position.term for position in (newest.end, extent.required, *extent.held.values())]
    kept.hard_state = HardState(max(terms))
    if newest is kept:
        return Salvage(kept, 0)
    # The newest run may end at a lower index, if it has replaced the entries of an earlier leader.
    return Salvage(kept, max(newest.last_index - kept.last_index, len(newest.entries)))


def _read_runs(directory: Directory) -> list[RecoveredLog]:
    runs: list[RecoveredLog] = []
    next_sequence = None
    for sequence, records in intact_batches(directory):
        if sequence != next_sequence:
            runs.append(RecoveredLog())
        next_sequence = None
        with suppress(ValueError, struct.error):  # A batch with an invalid record ends its run.
            replay_batch(records, runs[-1])
            next_sequence = sequence + 1
    return runs
