"""The command `top`: a live view of load, latency, leaders, replication lag and migrations."""

import asyncio
import heapq
import time
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count
from math import inf
from typing import NamedTuple

import click
from rich.console import Console, ConsoleOptions, Group, RenderResult
from rich.live import Live
from rich.text import Text

from shardkv.wire.status import ReplicaStatus
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.operate.keyboard import keyboard, run_until_quit
from shardkv_ops.cli.shared.common import MAX_NUMBER, Seconds
from shardkv_ops.cli.shared.layout import lay_out_table, wrap_advice
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import console, escaped, print_json_update
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.observe.collecting.double_owners import add_double_owners
from shardkv_ops.observe.collecting.group_load import Load, LoadTracker
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import headline, problems, status_json
from shardkv_ops.observe.diagnosing.folding import fold_lines, fold_problems, has_many_groups
from shardkv_ops.observe.diagnosing.node_summary import node_rows, planner_lines
from shardkv_ops.observe.symptoms.phrases import Phrase

# These columns are left-aligned. All others hold numbers.
TEXT_COLUMNS = ("group", "replica", "address", "role", "node", "state", "zone")
UNITS = ("", "k", "M", "G", "T")
MAX_ROWS = 10  # With many groups, a table on the screen has only this many rows, because it cannot scroll.


def format_number(number: float | None) -> str:
    """Format a number in no more than five characters: 987, 12.3k, 456M."""
    if number is None:
        return "-"
    for unit in UNITS[:-1]:
        if number < 999.5:
            return f"{number:.1f}{unit}" if unit and number < 99.95 else f"{number:.0f}{unit}"
        number /= 1000
    return f"{number:.0f}{UNITS[-1]}"


def _format_ms(latency: float | None) -> str:
    if latency is None:
        return "-"
    return f"{latency:.1f}" if latency < 100 else f"{latency:.0f}"


class Screen:
    """Renders successive overviews. Rates and latencies come from the difference between two."""

    def __init__(self, is_full_screen: bool = False) -> None:
        self._is_full_screen = is_full_screen
        self._loads = LoadTracker()
        # When each (shard, group, state) of a migration was first seen.
        self._since: dict[tuple[int, int, str], float] = {}

    def draw(self, overview: Overview, now: float) -> Group:
        """Render one update at monotonic time `now`. Problems come first, as the end may be off the screen."""
        loads = self._loads.update(overview, now)
        is_piped = not self._is_full_screen
        max_rows = MAX_ROWS if self._is_full_screen and has_many_groups(overview) else None
        return Group(
            Text(headline(overview)),
            *(
                _Advice(f"! {problem}", "bold red")
                for problem in fold_problems(overview, problems(overview), is_piped)
            ),
            *(Text(line) for line in fold_lines(overview, self._migration_lines(overview, now), is_piped)),
            *(_Advice(line) for line in fold_lines(overview, planner_lines(overview.nodes), is_piped)),
            "",
            _groups_table(overview, loads).shortened(max_rows),
            *([Group("", _nodes_table(overview).shortened(max_rows))] if overview.nodes.nodes else []),
            "",
            _replicas_table(overview).shortened(max_rows),
        )

    def _migration_lines(self, overview: Overview, now: float) -> list[str]:
        """Return a line for each migrating shard, with the age of its state, which reveals a stuck migration.

        The group reports how long a migration has been stuck, so the age can predate this view.
        """
        present = {
            (shard, gid, status.state): now - status.stuck_seconds
            for gid, shard, status in overview.all_shards()
            if status.state not in ("SERVING", "RECOVERING")  # One problem reports a whole recovered group.
        }
        self._since = {move: min(since, self._since.get(move, now)) for move, since in present.items()}
        moves = sorted(self._since.items())
        if self._is_full_screen and has_many_groups(overview):
            # The first line stands for the similar ones, so it must be the oldest.
            moves.sort(key=lambda move: move[1])
        return [
            Phrase(f"shard {shard}: {state.lower()} at group {gid} for {now - since:.0f} s", [state])
            for (shard, gid, state), since in moves
        ]


@dataclass
class _Advice:
    """A text that may contain commands."""

    text: str
    style: str = ""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Text("\n".join(wrap_advice(escaped(self.text), options.max_width)), style=self.style)


class _Row(NamedTuple):
    cells: tuple[str, ...]
    style: str
    weight: tuple[float, ...] = ()  # A shortened table keeps the rows with the highest weights.


class _Table:
    """A table whose rows have styles. Unlike that of rich, it neither folds nor truncates a word."""

    def __init__(self, *headers: str) -> None:
        self._headers = headers
        self._rows: list[_Row] = []
        self._omitted = 0

    def add_row(self, *cells: object, style: str = "", weight: tuple[float, ...] = ()) -> None:
        self._rows.append(_Row(tuple(escaped(str(cell)) for cell in cells), style, weight))

    def shortened(self, max_rows: int | None) -> _Table:
        # The remark about omitted rows needs a line too, so omitting a single row would save nothing.
        if max_rows is None or len(self._rows) <= max_rows + 1:
            return self
        table = _Table(*self._headers)
        table._rows = heapq.nlargest(max_rows, self._rows, key=lambda row: row.weight)
        table._omitted = len(self._rows) - max_rows
        return table

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        numbers = [at for at, header in enumerate(self._headers) if header not in TEXT_COLUMNS]
        rows = [_Row(self._headers, "bold"), *self._rows]
        laid_out = lay_out_table([row.cells for row in rows], options.max_width, numbers)
        for lines, row in zip(laid_out, rows, strict=True):
            yield Text("\n".join(lines), style=row.style)
        if self._omitted:
            yield Text(f"and {self._omitted} more: `shardkv top --count 2 | less` lists all", style="dim")


def _format_measured(number: int, load: Load) -> str:
    """Format a key count or a size. `~` marks an estimate, and `+` a lower bound."""
    if load.unknown:
        return format_number(None)
    return ("~" if load.estimated else "") + format_number(number) + ("+" if load.partial else "")


def _groups_table(overview: Overview, loads: Mapping[int, Load]) -> _Table:
    table = _Table("group", "shards", "keys", "locks", "bytes", "reads/s", "p99 ms", "writes/s", "p99 ms")
    # Number 0 has the totals of the cluster, which come last.
    for gid in sorted(loads, key=lambda gid: gid or MAX_NUMBER):
        load = loads[gid]
        table.add_row(
            str(gid or "all"),
            str(load.shards) if overview.config.groups or overview.leader(gid) else format_number(None),
            _format_measured(load.keys, load),
            format_number(None if gid and not overview.leader(gid) else load.locks),
            _format_measured(load.size, load),
            format_number(load.reads),
            _format_ms(load.read_ms),
            format_number(load.writes),
            _format_ms(load.write_ms),
            weight=_group_weight(overview, gid, load),
        )
    return table


def _group_weight(overview: Overview, gid: int, load: Load) -> tuple[float, ...]:
    """The totals come first, then the groups without a leader, then the busiest, and then the largest."""
    return not gid, not overview.leader(gid), (load.reads or 0) + (load.writes or 0), load.size


def _nodes_table(overview: Overview) -> _Table:
    table = _Table("node", "state", "zone", "slots", "leaders")
    for row in node_rows(overview.nodes):
        cells = (
            row["address"],
            row["state"],
            row["zone"],
            f"{row['used_slots']}/{row['slots']}",
            row["leaders"],
        )
        weight = row["state"] != "active", row["leaders"]
        table.add_row(*cells, style="" if row["is_reachable"] else "red", weight=weight)
    return table


def _replicas_table(overview: Overview) -> _Table:
    table = _Table("replica", "address", "role", "term", "behind", "log", "watchers")
    groups = [
        ("control", overview.controllers),
        *((f"group {gid}", members) for gid, members in sorted(overview.groups.items())),
    ]
    for name, replicas in groups:
        newest = max((status.commit_index for status in replicas.values() if status), default=0)
        for address, status in replicas.items():
            table.add_row(
                name,
                address,
                overview.role(address, status),
                *_raft_cells(status, newest),
                style="red" if status is None else "",
                weight=(newest - status.applied_index if status else inf,),
            )
    return table


def _raft_cells(status: ReplicaStatus | None, newest: int) -> tuple[str, str, str, str]:
    if status is None:
        return "-", "-", "-", "-"
    behind, watchers = newest - status.applied_index, status.watchers
    return str(status.term), format_number(behind), format_number(status.log_bytes), format_number(watchers)


async def _draw(screen: Screen, session: Session, timeout: float, is_first: bool) -> Group | _Advice:
    """Only the first update fails without the controllers. Later ones go on, because those may come back."""
    overview = await session.diagnosis(timeout, may_be_brief=True)
    await add_double_owners(overview, session.dialer)
    if overview.failure is not None and not overview.has_nodes:
        if is_first:
            raise overview.failure
        return _Advice(str(overview.failure))
    if overview.failure is not None and is_first:
        raise Failed(
            "\n! ".join([headline(overview), *problems(overview)]), UNREACHABLE, "ControllerUnavailable"
        )
    return screen.draw(overview, time.monotonic())


@click.command()
@click.option("--interval", type=Seconds(), default=1.0, show_default=True, help="Seconds between two updates.")
@click.option(
    "--count",
    "max_updates",
    type=click.IntRange(1, MAX_NUMBER),
    help="Stop after this many updates. By default it runs until q or Ctrl-C.",
)
@cluster_options(
    "config_num, controllers, groups, health, levels, node_reports, nodes, notes, planner, problems, serving, "
    "shards (serving: how many of the shards are served)"
)
def top(interval: float, max_updates: int | None, timeout: float, output: str) -> None:
    """Show roles, lag, load and moves live.

    Press q to quit. With -o json, each update is one line with the document of `admin status -o json`.

    \b
    Examples:
      shardkv top
      shardkv top --count 1 -o json
    """
    is_full_screen = console().is_terminal and output != "json"

    async def show(session: Session, has_keyboard: bool) -> None:
        screen = Screen(is_full_screen)
        live = Live(console=console(), auto_refresh=False, screen=True) if is_full_screen else None
        hint = [Text("q quits", style="dim")] if has_keyboard else []
        if live is not None:
            live.start()
        try:
            for update in count(1):
                if output == "json":
                    print_json_update(status_json(await session.overview(timeout)))
                else:
                    drawn = await _draw(screen, session, timeout, is_first=update == 1)
                    if live is not None:
                        live.update(Group(drawn, *hint), refresh=True)
                    else:
                        console().print(drawn)
                if update == max_updates:
                    return
                await asyncio.sleep(interval)
        finally:
            if live is not None:
                live.stop()

    with keyboard() if is_full_screen else nullcontext() as keys:
        with_session(lambda session: run_until_quit(show(session, keys is not None), keys))
