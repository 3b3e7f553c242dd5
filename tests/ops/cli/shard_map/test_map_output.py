"""What `admin query`, `admin history` and `admin auto` print for given replies of the controllers."""

import asyncio

import pytest
from click.testing import CliRunner

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.nodes_pb2 import NodeEvent
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.status import BalancerStatus
from shardkv_ops.cli.shard_map import balancing, map_history, query
from tests.doubles import admin_session


def lines_of(command):
    result = CliRunner().invoke(command, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout.splitlines()


@pytest.mark.parametrize("notes", [[], ["group 1 is slow", "shard 2 has a hot key"]])
def test_auto_prints_each_note_of_the_balancer(monkeypatch, notes):
    monkeypatch.setattr(balancing, "with_session", lambda *_: BalancerStatus(mode="on", notes=notes))
    assert lines_of(balancing.auto) == ["mode: on", *notes]


def test_query_shows_a_dash_only_for_an_open_end_or_a_missing_group(monkeypatch):
    config = Config.of(1, [Shard(1, b"", b"m", 7, 1, 7), Shard(2, b"m", b"", 0, 1, 7)], [Group(7, ("a:1",))])
    monkeypatch.setattr(query, "with_session", lambda *_: config)
    rows = [line.split() for line in lines_of(query.query)]
    assert ["1", "-", "m", "7"] in rows and ["2", "m", "-", "-"] in rows


def history_rows(monkeypatch, pages, steps=()):
    """The words in each row of `admin history`, at configuration 2. Each request gets the next page."""
    config = Config()
    config.num = 2
    events = pb.ChangesReply(node_events=[step.SerializeToString() for step in steps])
    session = admin_session(query=lambda *_: config, history=pages, call=lambda *_: events.SerializeToString())
    monkeypatch.setattr(map_history, "with_session", lambda work: asyncio.run(work(session)))
    return [line.split() for line in lines_of(map_history.history)[1:]]


@pytest.mark.parametrize(("second_page", "shown"), [([pb.Change(num=2)], ["1", "2"]), ([], ["1"])])
def test_history_reads_pages_until_it_is_complete_or_one_is_empty(monkeypatch, second_page, shown):
    assert [row[0] for row in history_rows(monkeypatch, [[pb.Change(num=1)], second_page])] == shown


def test_history_shows_a_dash_for_a_missing_number_time_or_user(monkeypatch):
    changes = [pb.Change(num=1), pb.Change(num=2, user="ada")]
    rows = history_rows(monkeypatch, [changes], [NodeEvent(user="bo", what="the planner is paused")])
    assert [row[:3] for row in rows] == [["-", "-", "bo"], ["1", "-", "-"], ["2", "-", "ada"]]
