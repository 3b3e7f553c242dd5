"""Property tests of interval sets over keys, and of the parsers of read snapshots."""

from contextlib import suppress
from itertools import product
from random import Random

from shardkv.client.snapshots.coordinator import cover_exactly
from shardkv.client.snapshots.handle import SnapshotHandle, SnapshotPart
from shardkv.shardctrler.shard_map import inside
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.key_ranges import Coverage, KeyRanges
from shardkv.wire.kv.snapshots import Action, Outcome, SnapshotReply, SnapshotRequest

KEYS = [bytes(letters) for length in range(3) for letters in product(b"\0ab", repeat=length)]


def draw(rng: Random) -> list[tuple[bytes, bytes]]:
    return [(rng.choice(KEYS), rng.choice(KEYS)) for _ in range(rng.randrange(4))]


def members(spans) -> set[bytes]:
    return {key for key in KEYS for span in spans if inside(key, *span)}


def test_ranges_behave_like_sets_of_keys():
    rng = Random(1)
    for _ in range(1000):
        spans, others, span = draw(rng), draw(rng), (rng.choice(KEYS), rng.choice(KEYS))
        ranges, other = KeyRanges.of(spans), KeyRanges.of(others)
        assert {key for key in KEYS if ranges.span_of(key)} == members(spans)
        assert members(list(ranges.clip(*span))) == members(spans) & members([span])
        assert ranges.overlaps(*span) == bool(members(spans) & members([span]))
        if members([span]):
            assert ranges.covers(*span) == (members([span]) <= members(spans))
        union = KeyRanges.of(spans + others)
        assert cover_exactly([ranges, other], union) == members(spans).isdisjoint(members(others))
        assert cover_exactly([ranges], union) == (members(others) <= members(spans))


def test_messages_and_tokens_survive_a_round_trip_and_damage_is_rejected():
    rng = Random(2)
    for _ in range(500):
        ranges, id = KeyRanges.of(draw(rng)), rng.randbytes(16)
        request = SnapshotRequest(rng.choice(list(Action)), id, ranges, rng.getrandbits(64), 100)
        reply = SnapshotReply(rng.choice(list(Outcome)), ranges, 7, 9, ((3, ("a:1", "b:2")), (4, ())))
        for message in (request, reply):
            packed = bytearray(message.pack())
            assert type(message).unpack(bytes(packed)) == message
            packed[rng.randrange(len(packed))] = rng.randrange(256)
            with suppress(MalformedFrame):
                type(message).unpack(bytes(packed[: rng.choice([len(packed), rng.randrange(len(packed))])]))
        handle = SnapshotHandle(
            id, (SnapshotPart(1, 5, ranges), SnapshotPart(2, 6, ranges)), rng.random() < 0.5
        )
        token = handle.encode()
        assert SnapshotHandle.decode(token) == handle
        with suppress(ValueError):
            SnapshotHandle.decode(token[: rng.randrange(len(token))] + rng.choice(["", "AAAA", "é"]))


def test_a_coverage_is_complete_as_soon_as_its_ranges_have_every_wanted_key():
    rng = Random(1)

    def some_ranges():
        bounds = [b"", b"a", b"b", b"c", b"d", b"e"]
        return KeyRanges.of((rng.choice(bounds), rng.choice(bounds)) for _ in range(2))

    for _ in range(300):
        wanted, added = some_ranges(), []
        coverage = Coverage(wanted)
        for _ in range(4):
            coverage.add(ranges := some_ranges())
            added += ranges
            assert coverage.is_complete == all(KeyRanges.of(added).covers(*span) for span in wanted)


def test_the_complement_has_exactly_the_other_keys():
    rng, bounds = Random(0), [b"", b"a", b"b", b"c", b"d"]
    for _ in range(200):
        ranges = KeyRanges.of((rng.choice(bounds), rng.choice(bounds)) for _ in range(rng.randrange(4)))
        others = ranges.complement()
        assert others == KeyRanges.of(others)
        assert all(bool(ranges.span_of(key)) != bool(others.span_of(key)) for key in bounds)
