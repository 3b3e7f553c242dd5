"""The commands `admin auto`, `admin pin` and `admin unpin`, which control automatic balancing."""

import click

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.modes import MODES
from shardkv.wire.util.text import format_time
from shardkv_ops.admin.shard_map.balancing import query_or_set_mode
from shardkv_ops.cli.shared.common import Number
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import (
    print_json,
    print_line,
    print_result,
    print_table,
)
from shardkv_ops.cli.shared.session import with_session


@click.command()
@click.argument("mode", required=False, type=click.Choice(MODES))
@cluster_options("done, mode, notes, pinned, waits, would")
def auto(mode: str | None, timeout: float, output: str) -> None:
    """Show what automatic balancing does, or set its MODE.

    on: the cluster splits, merges and moves shards by size and load. dry-run: it only reports what it would
    change, in `admin status` and the log. off: it changes nothing.

    An imbalance must last 3 seconds before a small shard moves, and up to 30 seconds before a large one does. A
    moved shard stays at its new group for at least 10 minutes, and does not return to its old group for 30
    minutes. In a cluster of N groups, each group sends or receives at most 12 + 4N shards an hour. A group with
    many shards or much data may make about one more move for each of its shards. None of these limits delays a
    move away from a disk that is 80% full.

    A group whose writes take three times as long as those of other groups gets no shards until it has been fast
    for 30 seconds. A group is drained if, for 30 seconds, its requests take over 0.1 seconds and five times as
    long as those of other groups. It gives away one shard every 30 seconds. It then gets none for 30 minutes,
    unless you run `admin rebalance`.

    \b
    Examples:
      shardkv admin auto
      shardkv admin auto dry-run
    """
    state = with_session(lambda session: query_or_set_mode(session, mode, timeout))
    if output == "json":
        print_json(state.as_json())
        return
    print_line(f"mode: {state.mode}")
    if state.pinned:
        print_line(f"pinned shards: {', '.join(map(str, state.pinned))}")
    if state.would:
        print_line(f"dry run: would {state.would}")
    if state.waits:
        print_line(f"no change now: {state.waits}")
    for note in state.notes:
        print_line(note)
    if state.done:
        print_table(
            ("time", "configuration", "change", "reason"),
            [
                (
                    format_time(done.at_ms),
                    done.num,
                    f"{done.kind} shard {done.shard}",
                    done.reason,
                )
                for done in state.done
            ],
        )


def _pin_command(name: str, pinned: bool, done: str, help: str) -> click.Command:
    """Create the command `pin` or `unpin`. They differ only in their texts and in one flag of the request."""

    @click.command(name, help=f"{help}\n\n\b\nExample:\n  shardkv admin {name} 3")
    @click.argument("shard", type=Number(0))
    @cluster_options("ok")
    def command(shard: int, timeout: float, output: str) -> None:
        request = pb.AdminRequest(pin=pb.Pin(shard=shard, pinned=pinned))
        with_session(lambda session: session.controller.admin(request, timeout))
        print_result(output, {"ok": True}, f"shard {shard} {done}")

    return command


pin = _pin_command(
    "pin",
    True,
    "is pinned",
    "Protect SHARD from automatic splits, merges and moves. `admin move` and `admin merge` also pin a shard.",
)
unpin = _pin_command(
    "unpin",
    False,
    "is no longer pinned",
    "Allow automatic changes of SHARD again. If `admin split` has made the boundary at which SHARD begins, the "
    "balancer may then merge across that boundary too.",
)
