"""The ring of touches: an expectation that a key is untouched never holds wrongly, and replicas agree on it."""

from random import Random
from zlib import crc32

import pytest

from shardkv.state import commands, touches
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import DELETE, DELETE_RANGE, EXPIRE, PUT, WITH_TTL, Status
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.ttl import NO_EXPIRY, pack_ttl, pack_with_ttl
from shardkv.wire.kv.versions import fingerprint_of_position, fingerprint_of_version
from tests.state.versioned_groups import Groups, Replica

both_protocols = pytest.mark.parametrize("transact", [Groups.transact, Groups.transact_in_two_phases])
PERSIST = pack_ttl(NO_EXPIRY)


@pytest.fixture
def small_ring(monkeypatch):
    """The ring keeps between 9 and 12 touches."""
    for name, value in (("PAGE_TOUCHES", 4), ("PAGE_BYTES", 4 * touches.HASH_BYTES), ("PAGES", 3)):
        monkeypatch.setattr(touches, name, value)


def watching(groups: Groups, key: bytes) -> Body:
    position = groups.machine(groups.owner(key)[0]).touches.position
    return Body(((key, fingerprint_of_position(position)),))


def create_and_delete(groups: Groups, key: bytes) -> None:
    groups.write(PUT, key, b"1")
    groups.write(DELETE, key)


def expire_k(groups: Groups) -> None:
    groups.write(WITH_TTL, b"k", pack_with_ttl(1, PUT, b"1"))
    groups.log(1, commands.tick(1000, 10))
    groups.log(1, commands.tick(1000, 10))


DELETIONS = {
    "delete": lambda groups: groups.write(DELETE, b"k"),
    "range": lambda groups: groups.write(DELETE_RANGE, b"a", frames.pack_range(b"z", 0)),
    "transaction": lambda groups: groups.transact(Body(writes=((DELETE, b"k", b""),))),
    "two phases": lambda groups: groups.transact_in_two_phases(Body(writes=((DELETE, b"k", b""),))),
    "expiry": expire_k,
}


def test_a_key_with_the_same_checksum_does_not_reveal_a_deletion() -> None:
    own, foreign = (key + crc32(key).to_bytes(4, "little") for key in (b"blog/", b"bank/"))
    assert crc32(own) == crc32(foreign)
    groups = Groups(14)
    watched = watching(groups, own)
    create_and_delete(groups, foreign)
    assert groups.transact(watched) and groups.owner(own)[0] == groups.owner(foreign)[0]


@both_protocols
@pytest.mark.parametrize("way", DELETIONS)
def test_each_way_to_delete_a_key_touches_only_that_key(transact, way) -> None:
    groups = Groups(14)
    watched, other = watching(groups, b"k"), watching(groups, b"l")
    assert transact(groups, watched)
    groups.write(PUT, b"k", b"1")
    DELETIONS[way](groups)
    assert groups.read(b"k") == (None, 0)
    assert [transact(groups, each) for each in (watched, other, watching(groups, b"k"))] == [False, True, True]


def write_alone(groups: Groups, body: Body) -> None:
    groups.write(*body.writes[0])


all_ways = pytest.mark.parametrize("write", [write_alone, Groups.transact, Groups.transact_in_two_phases])


@all_ways
def test_a_new_deadline_touches_a_key_and_its_removal_gives_a_new_version(write) -> None:
    groups = Groups(14)
    groups.write(PUT, b"k", b"1")
    watched, version = watching(groups, b"k"), groups.version(b"k")
    write(groups, Body(writes=((EXPIRE, b"k", pack_ttl(5000)),)))
    assert groups.version(b"k") == version and not groups.transact(watched)
    write(groups, Body(writes=((EXPIRE, b"k", PERSIST),)))
    assert groups.read(b"k")[0] == b"1" and groups.version(b"k") > version
    assert groups.machine(1).expiry.ttl_ms(b"k") is None


@pytest.mark.parametrize("write", [write_alone, Groups.transact])
def test_level_13_has_no_touches_and_keeps_the_version_without_the_ttl(write) -> None:
    groups = Groups(13)
    groups.write(WITH_TTL, b"k", pack_with_ttl(5000, PUT, b"1"))
    version = groups.version(b"k")
    write(groups, Body(writes=((EXPIRE, b"k", PERSIST),)))
    create_and_delete(groups, b"l")
    machine = groups.machine(1)
    assert groups.version(b"k") == version and machine.touches.position is None
    assert not list(machine.engine.scan(b"r", b"s"))
    assert not groups.transact(Body(((b"k", fingerprint_of_position(touches.POSITION.pack(0, 0))),)))
    groups.log(1, commands.raise_level(14))
    assert groups.transact(watching(groups, b"k"))


def test_the_removal_of_a_ttl_waits_for_a_transaction_that_expects_the_version() -> None:
    groups = Groups(14)
    groups.write(WITH_TTL, b"k", pack_with_ttl(5000, PUT, b"1"))
    body = Body(((b"k", fingerprint_of_version(groups.version(b"k"))),))
    number = groups.prepare(body)
    assert groups.write(EXPIRE, b"k", pack_ttl(9000))[0] == Status.OK
    assert groups.write(EXPIRE, b"k", PERSIST)[0] == Status.LOCKED
    groups.commit(body, number)
    assert groups.write(EXPIRE, b"k", PERSIST)[0] == Status.OK


def test_a_position_survives_splits_and_merges() -> None:
    groups = Groups(14)
    touched, untouched = watching(groups, b"x"), watching(groups, b"y")
    groups.split(b"m")
    create_and_delete(groups, b"x")
    assert [groups.transact(touched), groups.transact(untouched)] == [False, True]
    groups.merge(b"a", b"x", 1)
    assert [groups.transact(touched), groups.transact(untouched)] == [False, True]


@pytest.mark.parametrize("other_level", [13, 14])
@pytest.mark.parametrize("move_back", [Groups.move, Groups.lose_shard])
def test_no_position_survives_a_visit_to_another_group(other_level, move_back) -> None:
    groups = Groups(14, other_level)
    watched = watching(groups, b"k")
    groups.move(b"k", 2)
    assert not groups.transact(watched)
    create_and_delete(groups, b"k")
    move_back(groups, b"k", 1)
    assert not groups.transact(watched) and groups.transact(watching(groups, b"k"))


def test_no_position_survives_a_restore_or_a_recovery() -> None:
    groups = Groups(14)
    watched = watching(groups, b"k")
    groups.restore(b"k", [])
    assert not groups.transact(watched)
    for _ in range(3):
        create_and_delete(groups, b"l")
    watched = watching(groups, b"k")
    groups.recover(1, lost_entries=6)
    for key in (b"k", b"l", b"l", b"l", b"l"):
        create_and_delete(groups, key)
        assert not groups.transact(watched)


@pytest.mark.usefixtures("small_ring")
def test_replicas_agree_on_all_positions_however_they_batch_and_restart() -> None:
    groups, rng = Groups(14), Random(1)
    ring = groups.machine(1).touches
    positions, deleted = [ring.position], []
    for _ in range(40):
        deleted.append(b"%d" % rng.randrange(20))
        create_and_delete(groups, deleted[-1])
        positions.append(ring.position)
        batched = Replica(1, groups.replicas[1].entries).machine
        assert list(batched.engine.scan(b"r", b"s")) == list(groups.machine(1).engine.scan(b"r", b"s"))
        restarted = ShardMachine(1, batched.engine).touches
        oldest = max(0, (len(deleted) + 3) // 4 - 3) * 4
        for at, position in enumerate(positions):
            for key in (b"1", b"2", deleted[-1]):
                holds = at >= oldest and key not in deleted[at:]
                assert ring.is_untouched(key, position) == restarted.is_untouched(key, position) == holds
    assert len(list(groups.machine(1).engine.scan(b"r", b"s"))) == 1 + 3


@pytest.mark.usefixtures("small_ring")
@pytest.mark.parametrize("searched", [0, 3, 100])
def test_the_index_agrees_with_the_search_and_stays_small(searched, monkeypatch) -> None:
    monkeypatch.setattr(touches, "SEARCHED_TOUCHES", searched)
    ring, rng = Groups(14).machine(1).touches, Random(searched)
    sizes = []
    for _ in range(3):
        ring.restart(1, 0)
        positions, touched = [ring.position], []
        for _ in range(40):
            for _ in range(rng.choice([1, 1, 2, 5, 14])):
                touched.append(b"%d" % rng.randrange(60))
                ring.keys.append(touched[-1])
                positions.append(ring.position)
            oldest = max(0, (len(touched) + 3) // 4 - 3) * 4
            for at in range(max(0, oldest - 1), len(positions)):
                for key in {b"1", *touched[-14:]}:
                    assert ring.is_untouched(key, positions[at]) == (at >= oldest and key not in touched[at:])
            sizes.append(len(ring._last_touches))
    # An index that outgrows the ring is extended, and not rebuilt for each lookup. A search needs none.
    assert max(sizes) in (range(1) if searched > 12 else range(13, 2 * 12))
