"""The command `admin move-rate`, which shows or sets the limit on the speed of migrations."""

import click

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.state import MIN_MOVE_RATE
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import FiniteRange
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import print_result
from shardkv_ops.cli.shared.session import with_session


@click.command()
@click.argument("rate", type=FiniteRange(0, 1e6), required=False)
@cluster_options("bytes_per_second (0 is no limit)")
def move_rate(rate: float | None, timeout: float, output: str) -> None:
    """Show or limit the speed of moves.

    RATE is the most that is copied into each group, in MB/s: at least 0.1, or 0 for no limit. Without a limit,
    moves use the capacity that clients leave. A new limit also applies to running moves. Writes that a shard
    receives during its move are copied regardless of the limit.

    \b
    Examples:
      shardkv admin move-rate 10
      shardkv admin move-rate 0
    """
    if rate and rate * 1e6 < MIN_MOVE_RATE:
        raise click.UsageError(f"RATE must be at least {MIN_MOVE_RATE / 1e6:g} MB/s, or 0 for no limit")

    async def run(session: Session) -> int:
        if rate is None:
            # The query makes sure that this controller has applied all earlier changes.
            await session.controller.changes((await session.controller.query(None, timeout)).num, 0.0, timeout)
            return session.controller.max_move_rate
        limit = pb.SetMoveRate(bytes_per_second=round(rate * 1e6))
        await session.controller.admin(pb.AdminRequest(set_move_rate=limit), timeout)
        return int(limit.bytes_per_second)

    limit = with_session(run)
    text = f"moves copy at most {limit / 1e6:g} MB/s into each group" if limit else "moves have no rate limit"
    print_result(output, {"bytes_per_second": limit}, text)
