"""Describes what a command waits for while some shards are not served."""

from shardkv.shardctrler.shard_map import Shard
from shardkv_ops.cli.shared.progress import Progress
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.availability import count_available
from shardkv_ops.observe.diagnosing.diagnosis import unserved_reasons
from shardkv_ops.observe.diagnosing.migrations import MoveProgress, describe_migrations

# A progress line names no more than this many reasons for waiting.
MAX_REASONS = 3


def show_waiting(
    progress: Progress, overview: Overview, is_starting: bool = False, moves: MoveProgress | None = None
) -> None:
    """Show how many shards clients can use, and what is awaited. Shows nothing once all have arrived.

    `is_starting` means that the command has just started the processes, so their silence needs no advice.
    `moves` has followed the migrations up to this overview.
    """
    unserved = overview.unserved()
    if not unserved or not overview.config.groups:
        return
    migrations = describe_migrations(overview, moves.copies if moves else None)
    reasons = ([] if is_starting else unserved_reasons(overview)) + migrations
    # Clients can use a shard that has yet to arrive, but only arrivals advance the bar.
    arrived, total = overview.served_counts()
    available = count_available(overview)
    delays = (_describe_delay(overview, shard, available == total) for shard in unserved)
    reasons = reasons or list(dict.fromkeys(delays))
    summary = moves.describe() if moves else ""
    served = f"{available} of {total} shards serve" + (f" ({summary})" if summary else "")
    progress.show(f"waiting: {served}: {'; '.join(reasons[:MAX_REASONS])}", arrived, total)


def _describe_delay(overview: Overview, shard: Shard, is_available: bool) -> str:
    leader = overview.leader(shard.gid)
    if leader is not None and leader.config_num < overview.config.num:
        return f"group {shard.gid} has yet to learn configuration {overview.config.num}"
    if is_available:
        return f"shard {shard.id} is about to move to group {shard.gid}"
    return f"group {shard.gid} does not serve shard {shard.id} yet"
