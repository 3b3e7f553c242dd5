"""What people see of a cluster with many groups, and what scripts still get."""

import asyncio
import re

import pytest
from click.testing import CliRunner
from rich.console import Console

from shardkv.wire.rpc.dialer import TcpDialer
from shardkv_addons.backup.creation.confirmation import Confirmation, describe_unconfirmed
from shardkv_ops.cli.operate import status
from shardkv_ops.cli.operate.top import Screen
from shardkv_ops.cli.shard_map import query
from shardkv_ops.observe.collecting.fan_out import BURST_CALLS, FanOut
from shardkv_ops.observe.diagnosing.diagnosis import problems, status_json
from shardkv_ops.observe.diagnosing.folding import fold_lines, fold_problems
from shardkv_ops.observe.diagnosing.recovery_advice import recovery_problems
from shardkv_ops.observe.live.document import page_json
from shardkv_ops.observe.symptoms.phrases import Phrase
from tests.ops.observe.large_cluster import LargeCluster
from tests.sim import loop


def folded(cluster):
    overview = cluster.overview()
    return fold_problems(overview, problems(overview))


@pytest.mark.parametrize(("groups", "shown"), [(8, 10), (9, 1)])
def test_a_dead_machine_is_one_problem_except_in_json(groups, shown):
    cluster = LargeCluster(groups, groups)
    cluster.dead.add(cluster.hosts[2])
    page = page_json("name", cluster.overview(), 0.0, {})
    assert len(folded(cluster)) == len((page["folded"] or page)["problems"]) == shown
    assert len(status_json(cluster.overview())["problems"]) == len(page["problems"]) == groups + 2


def test_a_dead_machine_hides_no_other_replica():
    cluster = LargeCluster(10, 10, machines=5)
    cluster.dead |= {cluster.hosts[2], cluster.members[3][0]}
    machine, replica = folded(cluster)
    assert "7 replicas do not answer there (the controller group and groups 1-2, 5-7, 10)" in machine
    assert "decommission" in machine and "is replaced in" in machine
    assert replica.startswith(f"group 3: {cluster.members[3][0]} does not answer")


def test_the_problems_of_different_hosts_stay_apart():
    cluster = LargeCluster(9, 9)
    cluster.extra = {host: {"space": "LOW"} for host in cluster.hosts[:2]}
    lines = [line for line in folded(cluster) if line.startswith("group")]
    assert sorted(re.search(r"([\d.]+):\d", line)[1] for line in lines) == cluster.hosts[:2]
    assert all(line.endswith("8 similar problems of groups 2-9") for line in lines)


@pytest.mark.parametrize(("count", "shown"), [(3, 3), (4, 1)])
def test_only_more_than_three_similar_lines_are_folded(count, shown):
    cluster, gids = LargeCluster(9, 9), range(1, count + 1)
    cluster.extra = {gid: {"read_only": True} for gid in gids}
    assert len(folded(cluster)) == shown
    lines = [Phrase(f"shard {gid} has {9.5**gid:,.1f} MB", ["size"]) for gid in gids]
    expected = lines if shown == count else [f"{lines[0]} (and 3 similar)"]
    assert fold_lines(cluster.overview(), [*lines, "other"]) == [*expected, "other"]
    assert fold_lines(LargeCluster(8, 8).overview(), lines) == lines


def test_a_pipe_gets_every_move_and_the_address_of_every_affected_replica(capsys):
    cluster = LargeCluster(9, 9)
    cluster.dead.add(cluster.hosts[2])
    cluster.extra = {cluster.hosts[0]: {"space": "LOW"}}
    for shard in range(1, 6):
        cluster.start_move(shard, 9)
    status._print_status(cluster.overview(), [], {})
    shown = capsys.readouterr().out
    assert shown.count("is moving") == 5 and shown.count("\n! ") == 1 + 10
    assert "group 7: 127.0.1.3:7417" in shown


def test_folding_similar_problems_hides_no_advice_to_recover():
    cluster = LargeCluster(20, 20, machines=5)
    cluster.dead.update(cluster.hosts[3:])
    recoveries = recovery_problems(cluster.overview())
    assert recoveries and set(recoveries) <= set(folded(cluster))


def test_a_backup_warns_once_about_many_unconfirmed_groups():
    reasons = enumerate(["alone", "alone", "alone", "", "alone", "down", "down", "down"], 1)
    lines = describe_unconfirmed({gid: Confirmation([], unconfirmed_reason=text) for gid, text in reasons})
    assert lines == ["each of the groups 1-3, 5: alone", "group 6: down", "group 7: down", "group 8: down"]


@pytest.mark.parametrize(("groups", "is_terminal", "rows"), [(8, True, 24), (9, True, 9), (9, False, 27)])
def test_status_has_a_row_for_each_group_only_on_a_terminal(monkeypatch, capsys, groups, is_terminal, rows):
    monkeypatch.setattr(status, "console", lambda: Console(force_terminal=is_terminal))
    cluster = LargeCluster(groups, groups)
    cluster.dead.add(cluster.hosts[2])
    cluster.extra = {cluster.hosts[1]: {"commit_index": 7, "applied_index": 7}}
    status._print_status(cluster.overview(), [], {})
    shown = capsys.readouterr().out
    assert shown.count("\ngroup ") == rows and shown.count("shards serve") == 1
    assert bool(re.search(r"group 1 +127.0.1.2:7411 +2/3 +7 +1 serving +250.0 MB", shown)) == (rows == 9)


@pytest.mark.parametrize(
    ("shards", "is_terminal", "lists"), [(1000, True, True), (1001, True, False), (1001, False, True)]
)
def test_query_omits_many_shards_only_on_a_terminal(monkeypatch, shards, is_terminal, lists):
    monkeypatch.setattr(query, "console", lambda: Console(force_terminal=is_terminal))
    monkeypatch.setattr(query, "with_session", lambda *_: LargeCluster(2, shards).config)
    shown = CliRunner().invoke(query.query).stdout
    assert ("user/000999" in shown) == lists and ("1,001 shards, 2 groups" in shown) != lists


@pytest.mark.parametrize(
    ("is_full_screen", "first", "rows"), [(True, ["all", "11", "12"], 10), (False, ["1", "2", "3"], 13)]
)
def test_top_keeps_the_totals_and_the_dead_and_busy_groups_on_the_screen(is_full_screen, first, rows):
    cluster, screen, console = LargeCluster(12, 12), Screen(is_full_screen), Console(width=120, record=True)
    cluster.dead.update(cluster.members[11])
    screen.draw(cluster.overview(), 0.0)
    cluster.rows[12][12].writes += 100
    console.print(screen.draw(cluster.overview(), 1.0))
    _, groups, _, replicas = console.export_text().split("\n\n")
    names = re.findall(r"^(all|\d+) ", groups, re.MULTILINE)
    assert (names[:3], len(names)) == (first, rows) and ("and 3 more" in groups) == is_full_screen
    assert replicas.count("no answer") == 3


@pytest.mark.parametrize(("limit", "max_open"), [(256, 102), (4096, 450)])
def test_the_calls_to_450_replicas_are_staggered_and_fit_the_file_limit(monkeypatch, limit, max_open):
    monkeypatch.setattr("shardkv_ops.observe.collecting.fan_out.open_file_limit", lambda: limit)
    counts, times = [], []

    async def call_group(dialer, fan_out, gid):
        addresses = [f"127.0.0.{n}:{gid}" for n in (1, 2, 3)]
        async with fan_out.admit(addresses):
            for address in addresses:
                dialer.seconds_since_transfer(address)  # This creates the connection, but does not dial.
            counts.append(len(dialer._connections))
            times.append(asyncio.get_running_loop().time())
            await asyncio.sleep(1)

    async def main():
        dialer = TcpDialer()
        fan_out = FanOut(dialer)
        await asyncio.gather(*(call_group(dialer, fan_out, gid) for gid in range(150)))

    loop.run(main())
    assert max(counts) == max_open
    assert times.count(times[0]) == BURST_CALLS // 3
