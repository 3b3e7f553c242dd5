"""The option `--dry-run` of the commands that change the shard map."""

from collections import defaultdict
from collections.abc import Mapping

import click

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.shard_map import Config, Gid, ShardId
from shardkv.wire.util.text import format_size
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.layouts import Layout
from shardkv_ops.admin.shard_map.preview import Preview, Size
from shardkv_ops.cli.shared.map_changes import changes_json, describe_move, describe_split, merges_json
from shardkv_ops.cli.shared.output import defer_json, print_line, print_table
from shardkv_ops.cli.shared.progress import Progress

dry_run_option = click.option(
    "--dry-run",
    is_flag=True,
    help="Change nothing. Print the changes, the moves' sizes and each group's data afterwards, with the "
    "refusal or the warnings that the command would give. The plan can differ once the data or the load has "
    "changed. The JSON also has dry_run and groups, and each move has bytes and partial.",
)


async def preview_change(
    session: Session,
    request: pb.AdminRequest | Layout | None,
    timeout: float,
    output: str,
    may_repeat: bool,
) -> None:
    """Print what a request would do. It fails, and warns, like the real command."""

    def warn(text: str) -> None:
        print_line(f"shardkv: {text}", err=True)

    def predict_warning(text: str) -> None:
        warn(f"the real command would warn: {text}")  # Such a text may say that something is done.

    preview = Preview(session, warn)
    with Progress(output) as progress:
        await preview.run(request, timeout, may_repeat, predict_warning, progress.show)
    if output == "json":
        defer_json(_as_json(preview))
    else:
        _print_plan(preview)


def _print_plan(preview: Preview) -> None:
    for change in preview.changes:
        if change.split is not None:
            print_line(describe_split(change.split))
        if change.merge is not None:
            print_line(f"shard {change.merge.right} becomes a part of shard {change.merge.shard}")
        for move in change.moves:
            size = preview.move_sizes[change.num, move.shard]
            print_line(f"{describe_move(move)}: {_describe_size(size)}")
    if not any(change.moves for change in preview.changes):
        print_line("no shard moves")
    rows = [
        [gid, len(before), _describe_size(Size.total(before)), len(after), _describe_size(Size.total(after))]
        for gid, (before, after) in _by_group(preview).items()
    ]
    print_table(["group", "shards", "data", "shards afterwards", "data afterwards"], rows)
    print_line("dry run: nothing was changed. The plan can differ once the data or the load has changed")


def _describe_size(size: Size) -> str:
    if not size.is_partial:
        return format_size(size.bytes)
    return f"at least {format_size(size.bytes)}" if size.bytes else "unknown size"


def _by_group(preview: Preview) -> dict[Gid, tuple[list[Size], list[Size]]]:
    """The sizes of each group's shards, before and after the changes."""
    before = _shard_sizes(preview.before, preview.sizes_before)
    after = _shard_sizes(preview.after, preview.sizes_after)
    gids = sorted(preview.before.groups.keys() | preview.after.groups.keys())
    return {gid: (before[gid], after[gid]) for gid in gids}


def _shard_sizes(config: Config, sizes: Mapping[ShardId, Size]) -> defaultdict[Gid, list[Size]]:
    by_group = defaultdict(list)
    for shard in config.shards():
        by_group[shard.gid].append(sizes[shard.id])
    return by_group


def _as_json(preview: Preview) -> dict[str, object]:
    def size_json(size: Size) -> dict[str, object]:
        return {"bytes": size.bytes, "partial": size.is_partial}

    def group_json(sizes: list[Size]) -> dict[str, object]:
        return {"shards": len(sizes)} | size_json(Size.total(sizes))

    changes = changes_json(preview.changes, lambda num, move: size_json(preview.move_sizes[num, move.shard]))
    groups = {
        str(gid): {"before": group_json(before), "after": group_json(after)}
        for gid, (before, after) in _by_group(preview).items()
    }
    summary = {"ok": True, "dry_run": True, "num": preview.before.num, "changed": False}
    return summary | changes | {"merges": merges_json(preview.changes), "groups": groups}
