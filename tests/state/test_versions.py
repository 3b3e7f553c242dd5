"""The versions of keys in the state machine: they rise with each write, and nothing makes one repeat."""

from random import Random

import pytest

from shardkv.state import commands, layout
from shardkv.state.base_versions import join_base_versions, split_base_versions
from shardkv.state.locks import MIN_SKIP_WITH_VERSIONS
from shardkv.state.machine import ShardMachine
from shardkv.state.values import HEADER, MARKER
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import APPEND, DELETE, DELETE_RANGE, EXPIRE, HOLD, IF_VERSION, PUT, WITH_TTL, Status
from shardkv.wire.kv.transactions import PUT_KEEP_TTL, Body
from shardkv.wire.kv.ttl import TAKES_OVER, pack_hold, pack_ttl, pack_with_ttl
from shardkv.wire.kv.versions import ANY_VERSION, fingerprint_of_version, pack_if_version
from tests.helpers.cases import cases
from tests.state.versioned_groups import Groups, Replica

IMITATIONS = [MARKER, MARKER + b"\1", HEADER.pack(MARKER, 1 << 62) + b"x", HEADER.pack(MARKER, ANY_VERSION)]
both_protocols = pytest.mark.parametrize("transact", [Groups.transact, Groups.transact_in_two_phases])


def expecting(key: bytes, version: int, *writes: tuple[int, bytes, bytes]) -> Body:
    return Body(((key, fingerprint_of_version(version)),), (), writes)


def test_a_conditional_write_is_applied_once_and_returns_its_version() -> None:
    groups = Groups(6)
    create = pack_if_version(0, PUT, b"1")
    status, version = groups.write(IF_VERSION, b"k", create, seq=900)
    assert status == Status.OK and groups.read(b"k") == (b"1", int(version))
    assert groups.write(IF_VERSION, b"k", create, seq=900) == (status, version), "a retry gets the same reply"
    assert groups.write(IF_VERSION, b"k", create)[0] == Status.CAS_FAILED
    assert groups.write(IF_VERSION, b"k", pack_if_version(int(version), DELETE))[0] == Status.OK
    assert groups.write(IF_VERSION, b"k", pack_if_version(ANY_VERSION, DELETE))[0] == Status.NOT_FOUND
    for malformed in (b"", pack_if_version(0, APPEND, b"x"), pack_if_version(0, DELETE, b"x")):
        assert groups.write(IF_VERSION, b"k", malformed)[0] == Status.BAD_OPERATION
    assert groups.read(b"k") == (None, 0)


@both_protocols
def test_a_put_of_an_equal_value_takes_a_version_and_an_expire_does_not(transact) -> None:
    groups = Groups(6)
    groups.write(PUT, b"k", b"1")
    for put in ((WITH_TTL, b"k", pack_with_ttl(9000, PUT, b"1")), (PUT_KEEP_TTL, b"k", b"1")):
        body = expecting(b"k", groups.version(b"k"), put)
        assert [transact(groups, body), transact(groups, body)] == [True, False]
    body = expecting(b"k", groups.version(b"k"), (EXPIRE, b"k", pack_ttl(5000)))
    assert [transact(groups, body), transact(groups, body)] == [True, True]


@both_protocols
@pytest.mark.parametrize(("level", "changes"), [(5, 1), (6, 2)])
def test_watchers_see_a_put_of_an_equal_value_with_a_ttl_only_from_level_6_on(transact, level, changes) -> None:
    groups = Groups(level)
    groups.write(PUT, b"k", b"1")
    assert transact(groups, Body(writes=((WITH_TTL, b"k", pack_with_ttl(9000, PUT, b"1")),)))
    assert groups.machine(1).change_buffer.summary_after(0).keys == [b"k"] * changes


@both_protocols
def test_a_transaction_compares_each_key_with_the_base_version_of_its_own_shard(transact) -> None:
    groups = Groups(5, 6)
    groups.write(PUT, b"a", b"1"), groups.write(PUT, b"z", b"1")
    groups.split(b"m")
    groups.move(b"a", 2), groups.move(b"z", 2)
    assert groups.version(b"a") != groups.version(b"z")
    assert not transact(groups, expecting(b"z", groups.version(b"a"), (PUT, b"a", b"2")))
    assert transact(groups, expecting(b"z", groups.version(b"z"), (PUT, b"a", b"2")))


@both_protocols
@pytest.mark.parametrize("version", [0, ANY_VERSION])
def test_below_level_6_no_version_matches_as_in_older_releases(transact, version: int) -> None:
    assert not transact(Groups(5), expecting(b"k", version, (PUT, b"k", b"1")))
    assert transact(Groups(6), expecting(b"k", version, (PUT, b"k", b"1")))


def test_raising_the_level_rewrites_nothing_and_a_second_time_changes_no_version() -> None:
    groups = Groups(5)
    groups.write(PUT, b"k", b"old")
    groups.log(1, commands.raise_level(6))
    assert groups.machine(1).engine.get(layout.data_key(b"k")) == b"old" and (version := groups.version(b"k"))
    groups.log(1, commands.raise_level(6))
    assert groups.read(b"k") == (b"old", version)


@pytest.mark.parametrize("imitation", IMITATIONS)
def test_a_value_that_imitates_a_header_affects_no_other_key(imitation: bytes) -> None:
    groups = Groups(5, 6)
    groups.write(PUT, b"old", imitation)
    assert groups.read(b"old") == (imitation, None)
    groups.log(1, commands.raise_level(6))
    groups.write(PUT, b"new", imitation)
    groups.move(b"old", 2)
    assert groups.read(b"new")[0] == imitation and groups.version(b"old") < ANY_VERSION
    assert groups.write(IF_VERSION, b"old", pack_if_version(groups.version(b"old"), PUT, b"1"))[0] == Status.OK
    assert groups.machine(2).locks.last_token < 1 << 53


def test_a_shard_from_a_lower_level_gets_its_base_version_before_a_queued_merge() -> None:
    groups = Groups(5, 6)
    groups.write(PUT, b"a", b"1"), groups.write(PUT, b"z", b"1")
    groups.split(b"m")
    groups.move(b"z", 2)
    version = groups.version(b"z")
    for step, _ in enumerate(groups.move_in_steps(b"a", 2)):
        if not step:
            groups.merge(b"a", b"z", 2)
    assert groups.owner(b"a") == groups.owner(b"z") and groups.version(b"a") > groups.version(b"z") == version


def test_a_recovery_whose_clock_is_behind_skips_the_versions_of_many_lost_writes() -> None:
    groups = Groups(6)
    groups.recover(1, 0)
    groups.write(PUT, b"k", b"1")
    version, groups.clock_lag_ms[1] = groups.version(b"k"), 5000
    groups.recover(1, 0)
    assert groups.version(b"k") > version + MIN_SKIP_WITH_VERSIONS


KEYS = [bytes([letter]) for letter in b"abcdef"]


class Walk:
    """A random history. After each step it compares every key with what the step may have done to it."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.groups = Groups(*(rng.choice((5, 6, 6)) for _ in range(3)))
        self.seen = {key: self.groups.read(key) for key in KEYS}
        self.newest = dict.fromkeys(KEYS, 0)
        self.backup: dict[bytes, bytes] = {}

    def check(self, written: dict[bytes, bytes | None] | None = None, lifted: list[bytes] = ()) -> None:
        """The keys in `written` have these values and new versions, and those in `lifted` only new versions."""
        written = written or {}
        for key in KEYS:
            value, version = found = self.groups.read(key)
            if key in written or key in lifted:
                assert value == written.get(key, self.seen[key][0]), key
                assert not version or self.newest[key] < version < 1 << 53, key
            else:
                assert found == self.seen[key], key
            self.seen[key], self.newest[key] = found, max(self.newest[key], version or 0)

    def keys_of(self, gid: int) -> list[bytes]:
        return [key for key in KEYS if self.groups.owner(key)[0] == gid]

    def neighbours(self, key: bytes) -> list[bytes]:
        return [other for other in KEYS if self.groups.owner(key)[1].contains(other)]

    def write(self, key: bytes) -> None:
        groups, rng = self.groups, self.rng
        (before, version), value = self.seen[key], rng.choice((b"", b"1", b"1", b"two"))
        kind, argument, after = rng.choice(
            [
                (PUT, value, value),
                (WITH_TTL, pack_with_ttl(1000, PUT, value), value),
                (DELETE, b"", None),
                (APPEND, value, (before or b"") + value),
                (HOLD, pack_hold(2000, TAKES_OVER, value), value),
                (DELETE_RANGE, frames.pack_range(key + b"\0", 0), None),
            ]
        )
        if version is None or kind in (APPEND, HOLD, DELETE_RANGE) or rng.random() < 0.3:
            _, reply = groups.write(kind, key, argument)
            assert kind != HOLD or version is None or int(reply) == groups.version(key)
            return self.check({key: after})
        expected = rng.choice((version, version, self.newest[key], version + 1, 0, ANY_VERSION))
        holds, body = expected in (version, ANY_VERSION), expecting(key, expected, (kind, key, argument))
        if transact := rng.choice((None, groups.transact, groups.transact_in_two_phases)):
            assert transact(body) == holds
        else:
            status, _ = groups.write(IF_VERSION, key, pack_if_version(expected, kind, argument))
            assert (status != Status.CAS_FAILED) == holds
        self.check({key: after} if holds else {})

    def expire(self, key: bytes) -> None:
        gid, _ = self.groups.owner(key)
        for _ in range(4):
            self.groups.log(gid, b"".join(commands.with_elapsed(b"", commands.tick(0, 200), 500)))
        self.check({key: None for key in self.keys_of(gid) if self.groups.read(key)[0] is None})

    def raise_level(self, gid: int) -> None:
        lifted = [] if self.groups.machine(gid).has_versions else self.keys_of(gid)
        self.groups.log(gid, commands.raise_level(6))
        self.check(lifted=lifted)

    def move(self, key: bytes, to: int) -> None:
        groups, (gid, _), keys = self.groups, self.groups.owner(key), self.neighbours(key)
        is_stable = None  # Whether both groups had versions when the first chunk was sent.
        for _ in groups.move_in_steps(key, to):
            if self.rng.random() < 0.2:
                self.write(self.rng.choice(keys))
            if self.rng.random() < 0.05:
                self.raise_level(self.rng.choice((gid, to)))
            if is_stable is None:
                is_stable = groups.machine(gid).has_versions and groups.machine(to).has_versions
        self.check(lifted=[] if is_stable else keys)

    def recover(self, key: bytes) -> None:
        groups, (gid, _) = self.groups, self.groups.owner(key)
        kept, length = {key: self.seen[key][0] for key in self.keys_of(gid)}, len(groups.replicas[gid].entries)
        for _ in range(3):
            self.write(self.rng.choice(list(kept)))
        self.begin_disaster()
        groups.recover(gid, len(groups.replicas[gid].entries) - length)
        self.check(kept)

    def lose_and_restore(self, key: bytes, to: int) -> None:
        groups, keys = self.groups, self.neighbours(key)
        self.begin_disaster()
        groups.lose_shard(key, to)
        self.check(dict.fromkeys(keys))
        if groups.machine(to).has_versions:
            for _ in range(2):  # These versions are lost with the cluster.
                self.write(key)
            groups.write(DELETE, key)
            self.begin_disaster()
            groups.restore(key, [(b"d" + key, self.backup[key]) for key in keys if key in self.backup])
            self.check({key: groups.read(key)[0] for key in keys})

    def begin_disaster(self) -> None:
        """Versions survive a disaster only if the clocks are right."""
        self.groups.now_ms += 1000
        self.groups.clock_lag_ms.update(dict.fromkeys(self.groups.clock_lag_ms, 0))

    def step(self) -> None:
        groups, rng, key = self.groups, self.rng, self.rng.choice(KEYS)
        gid, descriptor = groups.owner(key)
        other = rng.choice([each for each in groups.replicas if each != gid])
        groups.now_ms += rng.choice((0, 0, 1, 50))
        actions = {"write": 20, "move": 5, "split": 4, "merge": 5, "expire": 1, "lag": 2, "restart": 2}
        actions |= {"raise": 0.5, "backup": 2, "recover": 1, "lose": 0.5}
        match rng.choices(list(actions), list(actions.values()))[0]:
            case "write":
                self.write(key)
            case "move":
                self.move(key, other)
            case "split" if key != descriptor.start:
                groups.split(key)
            case "merge" if descriptor.end and groups.owner(descriptor.end)[0] == gid:
                groups.merge(key, descriptor.end, gid)
            case "expire":
                self.expire(key)
            case "lag":
                groups.clock_lag_ms[gid] = rng.choice((0, 1000, 60_000))
            case "restart":
                groups.replicas[gid].machine = ShardMachine(gid, groups.machine(gid).engine)
            case "raise":
                self.raise_level(gid)
            case "backup":
                self.backup[key] = groups.machine(gid).engine.get(layout.data_key(key)) or b"old"
            case "recover":
                self.recover(key)
            case "lose":
                self.lose_and_restore(key, other)
        self.check()


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(40), fast=8))
def test_versions_only_rise_through_moves_splits_merges_mixed_levels_and_disasters(seed: int) -> None:
    walk = Walk(seed)
    for _ in range(120):
        walk.step()
    for gid, replica in walk.groups.replicas.items():
        in_one_batch = Replica(gid, replica.entries).machine
        assert in_one_batch.engine.dump() == replica.machine.engine.dump(), "batching must not change the state"


def test_a_merge_restores_the_base_versions_that_a_split_has_divided() -> None:
    base_versions = (b"", 5), (b"g", 9), (b"p", 7)
    for at in b"c", b"g", b"k", b"p", b"z":
        assert join_base_versions(*split_base_versions(base_versions, at), at) == base_versions


def test_a_split_at_the_start_of_a_base_version_gives_that_base_version_to_the_upper_part_alone() -> None:
    assert split_base_versions(((b"", 5), (b"g", 9)), b"g") == (((b"", 5),), ((b"", 9),))


@pytest.mark.parametrize("level", [5, 6])
def test_watchers_get_the_version_that_a_read_returns(level: int) -> None:
    groups = Groups(level)
    groups.transact(Body(writes=((PUT, b"a", b"1"), (PUT, b"b", b"1"))))
    page = groups.machine(1).change_buffer.changes_after([(b"a", b"")], 0, 0, 1000)
    assert page.versions == [groups.version(b"a") or 0, groups.version(b"b") or 0]
