"""The log lines about changes of the cluster: one line for each change, with numbers."""

import logging

import pytest

from shardkv.raft.protocol.membership import Membership
from shardkv.server.migration.progress import MigrationLog
from shardkv.shardctrler import planner
from shardkv.shardctrler.shard_map import Change, Config, Group, Merge, Move, Split, describe_change
from shardkv.state.ownership import ShardDescriptor, State


def test_each_change_of_the_map_is_logged_as_one_line() -> None:
    config = Config()
    initial = planner.initialize(config, 40)
    assert initial is not None
    lines = []
    for change in (
        lambda: initial,
        lambda: planner.join(config, [Group(1, ("a:1", "b:1", "c:1"))]),
        lambda: planner.join(config, [Group(2, ("d:1",))]),
    ):
        made = change()
        lines.append(describe_change(made))
        config.apply(made)
    assert lines[0] == "configuration 1: the key space has 40 shards"
    assert lines[1].startswith("configuration 2: group 1 joins with 3 replicas; group 1 gets 40 shards: 1, 2")
    assert lines[2].startswith(
        "configuration 3: group 2 joins with 1 replica; 20 shards move from group 1 to group 2: "
    )
    assert lines[2].endswith(", …") and len(lines[2]) < 150
    assert (
        describe_change(Change(4, split=Split(7, b"m", 41, 1)))
        == "configuration 4: shard 7 is split at 'm', where shard 41 begins"
    )
    long = describe_change(Change(4, split=Split(7, b"\xff" * 4000, 41, 1)))
    assert "… (4000 bytes), where shard 41 begins" in long and len(long) < 350, (
        "a long key must not make a long log line"
    )
    assert (
        describe_change(Change(5, merge=Merge(7, 41, 1))) == "configuration 5: shard 41 is merged into shard 7"
    )
    assert describe_change(Change(6, left=(2,))) == "configuration 6: group 2 leaves"
    groups = [Group(gid, (f"h{gid}:1",)) for gid in range(40)]
    moves = tuple(Move(gid, b"", b"", group, groups[0]) for gid, group in enumerate(groups[1:], 1))
    assert describe_change(Change(7, moves=moves)).endswith(
        "; shard 16 moves from group 16 to group 0; 31 other moves"
    )


def test_a_move_is_a_line_when_it_begins_and_one_when_it_has_ended(caplog: pytest.LogCaptureFixture) -> None:
    now = [100.0]
    log = MigrationLog(lambda: now[0])
    caplog.set_level(logging.INFO)

    def look(*rows: ShardDescriptor) -> list[str]:
        caplog.clear()
        moving = [row for row in rows if row.state in (State.PULLING, State.LENDING, State.FROZEN)]
        log.update(moving, {row.shard: row for row in rows})
        return caplog.messages

    other = Group(2, ("b:1",), 2)
    assert look(
        ShardDescriptor(3, State.PULLING, 7, peer=other),
        ShardDescriptor(4, State.LENDING, 7, peer=other),
        ShardDescriptor(5, State.SERVING, 1),
    ) == [
        "shard 3 moves here from group 2 (configuration 7)",
        "shard 4 moves to group 2; this group serves it until then (configuration 7)",
    ]
    now[0] += 2.5
    assert (
        look(ShardDescriptor(3, State.PULLING, 7, peer=other), ShardDescriptor(4, State.FROZEN, 7, peer=other))
        == []
    ), "a migration in progress adds no line"
    assert look(ShardDescriptor(3, State.SERVING, 7), ShardDescriptor(4, State.ABSENT, 7)) == [
        "shard 3 arrived from group 2 after 2.5 s (configuration 7)",
        "shard 4 moved to group 2 after 2.5 s; its copy here is deleted (configuration 7)",
    ]
    assert look(ShardDescriptor(3, State.SERVING, 7)) == []


def test_a_line_about_members_names_the_leaving_and_the_learning_ones() -> None:
    voters = frozenset({1, 2, 4})
    assert Membership(voters, frozenset({1, 2, 3}), frozenset({5})).describe() == "1, 2, 4; 3 leaves; 5 learns"
    assert Membership(frozenset()).describe() == "not known yet"
