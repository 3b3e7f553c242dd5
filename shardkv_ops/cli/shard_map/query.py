"""The command `admin query`, which shows the shard map."""

from collections.abc import Iterable

import click

from shardkv.shardctrler.locating.whereabouts import locations_in
from shardkv.shardctrler.shard_map import NO_GROUP, Config, Group, Shard
from shardkv.wire.util.key_text import escape_key, json_bytes
from shardkv.wire.util.text import plural
from shardkv_ops.cli.shared.common import Number
from shardkv_ops.cli.shared.key_arguments import escaped_option, is_escaped, key_bytes, warn_about_escapes
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import (
    console,
    format_boundary,
    print_fields,
    print_json,
    print_line,
    print_table,
)
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.observe.collecting.overview import Overview, has_many_shards


def config_json(config: Config, only: Shard | None = None) -> dict[str, object]:
    """The whole map, or `only` one shard and its group."""
    shards, groups = _select(config, only)
    return {
        "num": config.num,
        "shards": [
            {
                "id": shard.id,
                "start": json_bytes(shard.start),
                "end": json_bytes(shard.end),
                "gid": shard.gid,
                "epoch": shard.epoch,
            }
            for shard in shards
        ],
        "groups": {str(group.gid): list(group.addresses) for group in groups},
        # The incarnation that each group has registered, and the configuration in which it joined.
        "incarnations": {
            str(group.gid): f"{config.incarnations[group.gid]:016x}"
            for group in groups
            if group.gid in config.incarnations
        },
        "joined": {str(group.gid): group.joined for group in groups},
    }


def _select(config: Config, only: Shard | None) -> tuple[Iterable[Shard], list[Group]]:
    groups = [group for _, group in sorted(config.groups.items())]
    if only is None:
        return config.shards(), groups
    return [only], [group for group in groups if group.gid == only.gid]


@click.command()
@click.argument("num", required=False, type=Number(0))
@click.option("--key", metavar="KEY", help="Show only the shard of this key, and its group with the addresses.")
@escaped_option
@cluster_options("groups, incarnations, joined, num, shards (with --key and without NUM also moving_from)")
def query(num: int | None, key: str | None, timeout: float, output: str) -> None:
    """Show the map: configuration NUM, or the latest one.

    The table shortens long keys. With --escaped, the command prints only the shards, with tabs between the
    columns, and each key exactly as other commands read it with that option. With over 1,000 shards, a terminal
    shows only the groups in place of the table. A pipe gets every shard.

    KEY need not exist. The map assigns a moving shard to its new group, so without NUM, --key also asks the
    groups, and names the one that the shard is still moving from. With --escaped, the addresses are a fifth
    column.

    \b
    Examples:
      shardkv admin query
      shardkv admin query --key user/42
      shardkv admin query 4 -o json
    """
    if key is not None:
        warn_about_escapes(key)
        _query_key(key_bytes(key), num, timeout, output)
        return
    config = with_session(lambda session: session.controller.query(num, timeout))
    if output == "json":
        print_json(config_json(config))
        return
    if is_escaped():
        for shard in config.shards():
            print_fields(shard.id, escape_key(shard.start), escape_key(shard.end), shard.gid)
        return
    if console().is_terminal and has_many_shards(config):
        _print_map_summary(config)
        return
    _print_tables(config)


def _query_key(key: bytes, num: int | None, timeout: float, output: str) -> None:
    """Show the shard of `key`. The key is not sent anywhere, so the user needs no permission for it."""
    if num is None:
        overview = with_session(lambda session: session.overview(timeout, with_sizes=False))
    else:
        overview = Overview(with_session(lambda session: session.controller.query(num, timeout)))
    config = overview.config
    shard = config.lookup(key)
    source = _find_source(overview, shard)
    if output == "json":
        document = config_json(config, shard)
        if num is None:
            document["moving_from"] = source and {"gid": source.gid, "addresses": source.addresses}
        print_json(document)
        return
    if is_escaped():
        addresses = config.groups[shard.gid].addresses if shard.gid else ()
        print_fields(shard.id, escape_key(shard.start), escape_key(shard.end), shard.gid, " ".join(addresses))
    else:
        _print_tables(config, shard)
    if source is not None:
        line = f"shard {shard.id} is still moving from group {source.gid} at {' '.join(source.addresses)}"
        print_line(line, err=is_escaped())


def _find_source(overview: Overview, shard: Shard) -> Group | None:
    """The group that the shard is still moving from, according to the leaders that have replied."""
    newest_copy = locations_in(overview.leaders()).get(shard.id)
    at_owner = overview.shards(shard.gid).get(shard.id)
    if newest_copy is not None:
        gid = newest_copy.gid
    else:  # The source may be down.
        gid = at_owner.peer if at_owner else NO_GROUP
    if shard.gid == NO_GROUP or gid in (NO_GROUP, shard.gid):
        return None
    return Group(gid, tuple(overview.replicas(gid)))


def _print_tables(config: Config, only: Shard | None = None) -> None:
    shards, groups = _select(config, only)
    click.echo(f"configuration {config.num}")
    print_table(
        ("shard", "from", "to", "group"),
        [
            (shard.id, format_boundary(shard.start) or "-", format_boundary(shard.end) or "-", shard.gid or "-")
            for shard in shards
        ],
    )
    print_table(("group", "addresses"), [(group.gid, " ".join(group.addresses)) for group in groups])


def _print_map_summary(config: Config) -> None:
    counts = config.counts()
    print_table(
        ("group", "shards", "addresses"),
        [(gid, counts[gid], " ".join(group.addresses)) for gid, group in sorted(config.groups.items())],
    )
    click.echo(
        f"configuration {config.num}: {plural(len(config.by_id), 'shard')}, {plural(len(counts), 'group')}"
    )
    click.echo(f"`shardkv admin query {config.num} | less` lists every shard")
