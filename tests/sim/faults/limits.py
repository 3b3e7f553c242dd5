"""Small limits, so that the little data of a simulation crosses them.

Each limit is drawn by itself. Scaling them all by one factor would keep their ratios, and a ratio can hide a
path too: a source that freezes with fewer items than fit into a chunk never needs a second one.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest import mock

from shardkv.server import participant_collector, transaction_recovery
from shardkv.server.migration.options import DEFAULT_OPTIONS, MigrationOptions
from shardkv.state import journal

SHRINK_RATE = 0.5  # The probability that a limit is small. Otherwise it has its real value.
SMALL_MIGRATION_LIMITS = {
    "chunk_bytes": (300, 2000),
    "chunk_items": (4, 10),
    "freeze_items": (5, 20),
    "freeze_bytes": (2000,),
    "freeze_at_once_bytes": (100,),
    "scan_factor": (1,),
    "catch_up_period_seconds": (0.2,),
    "min_bytes_for_tables": (0,),
    "table_pages": (2,),
    "max_copies_per_source": (1, 2),
    "max_chunks_in_flight": (1, 2),
    "max_configs_per_poll": (1, 2),
}


def _draw(rng: Random, real: float, *small: float) -> float:
    return rng.choice(small) if rng.random() < SHRINK_RATE else real


def draw_migration_options(rng: Random) -> MigrationOptions:
    limits = SMALL_MIGRATION_LIMITS.items()
    return MigrationOptions(**{name: _draw(rng, getattr(DEFAULT_OPTIONS, name), *few) for name, few in limits})


@contextmanager
def small_constants(seed: int) -> Iterator[None]:
    """Shrink some limits of journals and of transaction recovery, which are not among a world's settings."""
    rng = Random(f"limits {seed}")
    recovery, collector = transaction_recovery.OPTIONS, participant_collector.OPTIONS
    with (
        mock.patch.object(journal, "MAX_GROUPED_CHANGES", _draw(rng, journal.MAX_GROUPED_CHANGES, 4)),
        mock.patch.dict(vars(recovery), max_tasks=_draw(rng, recovery.max_tasks, 2)),
        mock.patch.dict(vars(collector), page_participants=_draw(rng, collector.page_participants, 1, 3)),
    ):
        yield
