"""Builds the JSON document of the web page from an overview, reduced to what a user may see.

The server shares its event loop with Raft, so it uses the functions that work in steps (`wire/util/steps.py`).
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, replace
from itertools import islice
from typing import Any

from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility, round_up
from shardkv.shardctrler.shard_map import Config, Gid, Shard
from shardkv.wire.status import ReadSnapshots, ReplicaStatus, ShardStatus, Statuses
from shardkv.wire.util.document import Json
from shardkv.wire.util.steps import ITEMS_PER_STEP, Steps, run_at_once
from shardkv_ops.observe.collecting.controller_view import ShardCounters, group_counters
from shardkv_ops.observe.collecting.group_load import Load
from shardkv_ops.observe.collecting.node_reports import NodeReports, report_rows
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import balancer_notes, headline, problem_steps
from shardkv_ops.observe.diagnosing.folding import fold_lines, fold_problems, has_many_groups
from shardkv_ops.observe.diagnosing.levels import describe_levels
from shardkv_ops.observe.diagnosing.migrations import PHASES
from shardkv_ops.observe.diagnosing.node_summary import node_notes, node_rows
from shardkv_ops.observe.diagnosing.verdict import health_steps, is_map_known, problems_json
from shardkv_ops.observe.live.history import HistoryOptions, Point, visible_rate
from shardkv_ops.observe.symptoms.backup_problems import backup_age_seconds
from shardkv_ops.observe.symptoms.replica_problems import Problem
from shardkv_ops.observe.symptoms.slow_parts import slow_notes


def filter_steps(
    overview: Overview, loads: Mapping[int, Load], visibility: KeyVisibility
) -> Steps[tuple[Overview, dict[int, Load]]]:
    """Reduce the overview and the loads to what a user may see."""
    if not visibility.prefixes:
        return overview, dict(loads)
    shards = overview.config.by_id

    def filter_group(status: ReplicaStatus) -> ReplicaStatus:
        rows = {
            id: visibility.redact_shard(shards[id].start, shards[id].end, row)
            for id, row in status.shards.items()
            if id in shards
        }
        return status | ReplicaStatus(
            shards=rows,
            undecided=visibility.redact_undecided(status.undecided),
            read_snapshots=status.read_snapshots | ReadSnapshots(holders=[]),
        )

    def filter_controller(status: ReplicaStatus | None) -> ReplicaStatus | None:
        if not status or not status.auto:
            return status
        return status | ReplicaStatus(auto=visibility.redact_balancer(status.auto))

    def filter_load(load: Load) -> Load:
        return replace(
            load,
            keys=round_up(load.keys),
            size=round_up(load.size),
            reads=visible_rate(load.reads, visibility),
            writes=visible_rate(load.writes, visibility),
        )

    controllers = {address: filter_controller(status) for address, status in overview.controllers.items()}
    groups = {}
    for gid, replicas in overview.groups.items():
        groups[gid] = {
            address: filter_group(status) if status else None for address, status in replicas.items()
        }
        yield
    visible_loads = {gid: filter_load(load) for gid, load in loads.items()}
    return replace(overview, controllers=controllers, groups=groups), visible_loads


def page_json(
    cluster: str,
    overview: Overview,
    now: float,
    loads: Mapping[int, Load],
    history: Iterable[Point] = (),
    visibility: KeyVisibility = ALL_KEYS,
) -> dict[str, Any]:
    """Build the page's JSON document. The shards' counters only grow, and the page computes their rates.

    While the map is unknown, its numbers are null and no shards are listed. With a brief overview, `shards`
    is null.
    """
    return run_at_once(page_steps(cluster, overview, now, loads, history, visibility))


def page_steps(
    cluster: str,
    overview: Overview,
    now: float,
    loads: Mapping[int, Load],
    history: Iterable[Point],
    visibility: KeyVisibility = ALL_KEYS,
) -> Steps[Json]:
    found = yield from problem_steps(overview)
    has_map = is_map_known(overview, found)
    health = yield from health_steps(overview, found)
    moves = yield from _moves(overview, overview.config.by_id if has_map else {})
    yield
    serving, total = overview.served_counts() if has_map else (None, None)
    yield
    folded = _folded(overview, found) if has_many_groups(overview) else None
    yield
    shards = None
    if not overview.is_brief:
        shards = list(shard_rows(overview.config, _counters_in(overview), moves, visibility))
    leaving, controller = overview.leaving, overview.leader(0)
    return {
        "cluster": cluster,
        "config_num": overview.config.num if has_map else None,
        "seconds": now,
        "serving": serving,
        "outage": headline(overview) if overview.failure is not None else "",
        "problems": found,
        "problem_addresses": _named_addresses(found),
        "health": health,
        "automatic": balancer_notes(overview),
        "balancer_mode": controller.auto.mode if controller and controller.auto else None,
        "levels": describe_levels(overview) if has_map else [],
        "nodes": node_rows(overview.nodes) or _reported_nodes(overview.reports),
        "node_notes": node_notes(overview.nodes),
        "shards": shards if has_map else [],
        "moves": moves,
        "groups": [
            {
                "gid": gid,
                "is_leaving": gid in leaving,
                "replicas": _replicas(overview, replicas),
                "notes": slow_notes(replicas),
            }
            for gid, replicas in [(0, overview.controllers), *sorted(overview.groups.items())]
        ],
        "total": total,
        "backup_age_seconds": backup_age_seconds(overview.controllers),
        "loads": {str(gid): asdict(load) for gid, load in loads.items()},
        "is_rounded": bool(visibility.prefixes),
        "history": list(history),
        "history_seconds": HistoryOptions.span_seconds,
        "folded": folded,
    }


def _moves(overview: Overview, assigned: Mapping[int, Shard]) -> Steps[list[Json]]:
    moves = []
    for gid in sorted(overview.groups):
        yield
        moves += [
            {
                "shard": shard,
                "gid": gid,
                "state": row.state,
                "copying": row.copying,
                "phase": PHASES.get(row.copying, row.copying),
                "seconds": row.copied_seconds,
                "why": row.why,
            }
            for shard, row in overview.shards(gid).items()
            if row.state != "RECOVERING"  # The verdict reports a recovery.
            # A group that serves a shard of another owner has not applied the move yet. A shard that the map
            # lacks is being split or merged, which is not a migration.
            if row.state != "SERVING" or (shard in assigned and assigned[shard].gid != gid)
        ]
    return moves


def _named_addresses(found: list[Problem]) -> list[str]:
    """The processes that the problems are about, which the page highlights."""
    return sorted(
        {address for problem in found for part in problem.parts() for address in part.addresses if address}
    )


def _folded(overview: Overview, found: list[Problem]) -> Json:
    """The shorter lists that the page shows for a cluster with many groups."""
    return {
        "problems": problems_json(fold_problems(overview, found)),
        "node_notes": fold_lines(overview, node_notes(overview.nodes)),
    }


def _reported_nodes(reports: NodeReports) -> list[dict[str, Any]]:
    """Rows like those of `node_rows`, from the nodes' own replies. What only the controllers know is null."""
    unknown = dict.fromkeys(("id", "zone", "slots", "used_slots", "leaders", "has_controller", "spare_bytes"))
    return [
        {
            **unknown,
            "address": address,
            "state": state,
            "is_reachable": reports[address] is not None,
            "replicas": [],
            "problems": [],
        }
        for address, state, _ in report_rows(reports)
    ]


def key_text(key: bytes) -> str:
    """A key without loss: a byte that is not UTF-8 becomes `\\xNN`, and a backslash is doubled."""
    return key.replace(b"\\", b"\\\\").decode(errors="backslashreplace")


def _counters_in(overview: Overview) -> ShardCounters:
    return {gid: group_counters(overview.groups[gid]) for gid in overview.leaders()}


def shard_rows(
    config: Config, counters: ShardCounters, moves: Iterable[Json], visibility: KeyVisibility = ALL_KEYS
) -> Iterator[Json]:
    """The items of `shards`, in key order. A moving shard has its owner's state and its source's figures."""
    sources = {move["shard"]: move["gid"] for move in moves if move["state"] in ("SERVING", "LENDING")}
    for shard in config.in_order:
        row = {"id": shard.id, "start": key_text(shard.start), "end": key_text(shard.end), "gid": shard.gid}
        row |= _at_group(shard, shard.gid, counters, visibility)
        if source := sources.get(shard.id):
            row |= _at_group(shard, source, counters, visibility) | {"state": row["state"], "served_by": source}
        yield row


def _at_group(shard: Shard, gid: Gid, counters: ShardCounters, visibility: KeyVisibility) -> Json:
    """The state and counters of a shard, as a group reports them."""
    if gid not in counters:
        return {"state": "UNKNOWN"}
    row = counters[gid].get(shard.id)
    if row is None:  # The group has not applied that configuration yet.
        return {"state": "AWAITED"}
    if visibility.sees_range(shard.start, shard.end):
        return row
    redacted = vars(visibility.redact_shard(shard.start, shard.end, ShardStatus(**row)))
    return {name: redacted[name] for name in row} | {"is_rounded": True}


def _replicas(overview: Overview, replicas: Statuses) -> list[dict[str, Any]]:
    commit_index = max((status.commit_index for status in replicas.values() if status), default=0)
    rows: list[dict[str, Any]] = []
    for address, status in replicas.items():
        if status is None:
            rows.append({"address": address, "role": overview.role(address, None)})
            continue
        rows.append(
            {
                "address": address,
                "role": status.role,
                "term": status.term,
                "behind": commit_index - status.applied_index,
                "space": status.space,
                "read_only": status.read_only,
                "free_bytes": status.free_bytes,
                "watchers": status.watchers,
            }
        )
    return rows


def encode_steps(document: Json) -> Steps[bytes]:
    """Like `json.dumps`, but a value may be an iterator, which becomes a list."""
    members = []
    for key, value in document.items():
        text = (
            (yield from _encode_list(iter(value))) if isinstance(value, list | Iterator) else json.dumps(value)
        )
        members.append(f"{json.dumps(key)}: {text}")
    return ("{" + ", ".join(members) + "}").encode()


def _encode_list(items: Iterator[object]) -> Steps[str]:
    pieces = []
    while batch := list(islice(items, ITEMS_PER_STEP)):
        yield
        pieces.append(json.dumps(batch).removeprefix("[").removesuffix("]"))
    return "[" + ", ".join(pieces) + "]"
