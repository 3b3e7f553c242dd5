"""The change log in a group's state machine: atomicity, the level, the clock, and previous values."""

from random import Random

from shardkv.server.holdings import holdings
from shardkv.shardctrler.codec import change_from_pb, retention_to_pb
from shardkv.state import change_log, change_rows, commands
from shardkv.state.machine import ShardMachine
from shardkv.state.read_sets import WriteSampler
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import DELETE, PUT
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.shardctrler.sample_messages import plan
from tests.state.logged_writes import BEGINNING, RULE, entries, frame, new_machine, rows, writes
from tests.state.versioned_groups import Groups


def test_the_log_depends_neither_on_batching_nor_on_restarts():
    rng, steps = Random(1), [*BEGINNING]
    for _ in range(120):
        key = rng.choice([b"a/1", b"a/2", b"b"])
        choices = [
            writes((PUT, key, bytes(rng.randrange(60_000))), (DELETE, b"a/2", b"")),
            writes((frames.WITH_TTL, key, pack_with_ttl(1000, PUT, b"brief"))),
            commands.tick(2000, 1),
            commands.trim_changes(500_000),
        ]
        steps += rng.choices(choices, [6, 2, 2, 1])
    log = entries((1000 + 5000 * at, step) for at, step in enumerate(steps))
    together, restarted = new_machine(), new_machine()
    together.apply(log)
    for entry in log:
        restarted.apply([entry])
        restarted = ShardMachine(1, restarted.engine)
    assert list(together.engine.scan(b"c", b"n")) == list(restarted.engine.scan(b"c", b"n"))
    assert together.change_log.state.base and together.change_log.size_bytes == restarted.change_log.size_bytes


def test_a_jump_of_the_clock_counts_as_one_minute():
    machine, day_ms = new_machine(), 86_400_000
    steps = [*BEGINNING, writes((PUT, b"a/1", b"1")), *[writes((PUT, b"b", b""))] * 4]
    log = entries((day_ms * max(1, at - 1), step) for at, step in enumerate(steps))
    machine.apply(log[:-1])
    assert len(rows(machine)) == 1
    machine.apply(log[-1:])
    assert rows(machine) == []


def test_previous_values_beyond_the_limit_are_unknown(monkeypatch):
    monkeypatch.setattr(change_rows, "MAX_PREVIOUS_BYTES", 8)
    machine, puts = new_machine(), [(PUT, b"a/1", b"%04d" % n) for n in range(4)]
    machine.apply(entries((1000, step) for step in [*BEGINNING, writes(*puts), writes(puts[0])]))
    assert [list(row.previous) for row in rows(machine)] == [
        [b"\0", b"\x010000", b"\x010001", b""],
        [b"\x010003"],
    ]


def test_a_group_below_level_6_ignores_the_rule_like_a_released_replica():
    machine = new_machine()
    machine.apply(entries((1000, step) for step in [BEGINNING[1], writes((PUT, b"a/1", b"1"))]))
    assert not list(machine.engine.scan(b"c", b"d")) and not list(machine.engine.scan(b"mchange", b"mchangf"))


def test_a_rebuilt_map_has_the_rule_of_the_groups():
    machine = new_machine()
    machine.apply(entries((1000, step) for step in BEGINNING))
    report = holdings(machine.ownership, 7, ["a:1"])
    report.retention.CopyFrom(retention_to_pb(RULE))
    assert change_from_pb(plan([report], 0, 2).changes[-1]).retention == RULE


def test_retained_puts_are_sampled_for_slow_reads():
    puts = frame(*[(PUT, b"a/%d" % n, b"") for n in range(200)])
    assert not list(WriteSampler().items(puts, False)) and list(WriteSampler().items(puts, False, 0, (b"a/",)))


def test_an_arrival_is_kept_while_the_log_has_every_later_entry():
    groups = Groups(6, 6)
    groups._change(retention=RULE)
    groups.split(b"a/m")
    groups.move(b"a/z", 2)
    groups.write(PUT, b"a/z", bytes(1000))
    groups.move(b"a/1", 2)
    groups.now_ms += change_log.MINUTE_MS  # The next entry ends the slice at the arrival.
    groups.write(PUT, b"a/1", b"1")
    groups.log(2, commands.trim_changes(500))
    log = groups.machine(2).change_log
    assert log.reader.arrival_index(1, groups.num) == log.state.base
