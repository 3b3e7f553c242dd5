"""Property tests for frames of operations and their replies, and for quorums."""

import re
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.raft.protocol.membership import Membership, VoteResult, majority, quorum_index, tally
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import MalformedFrame, Status, forbid, only_touches
from tests.helpers.cases import examples

# ---- Frames


@given(st.binary(max_size=300))
@settings(max_examples=examples(500), deadline=None)
def test_no_bytes_crash_the_frame_checker(data: bytes) -> None:
    for bytes_ in (data, b"SKF\x01\x01" + data):
        with pytest.raises(MalformedFrame):
            frames.check_frame(bytes_, frames.WRITE, frames.Limits())


OPERATIONS = st.lists(
    st.tuples(st.integers(1, 4), st.binary(min_size=1, max_size=9), st.binary(max_size=20)),
    min_size=1,
    max_size=20,
)


@pytest.mark.costly
@given(st.lists(OPERATIONS, min_size=1, max_size=4))
@settings(max_examples=examples(200), deadline=None)
def test_frames_and_replies_are_unpacked_as_they_were_packed(
    sections: list[list[tuple[int, bytes, bytes]]],
) -> None:
    packed = []
    for number, operations in enumerate(sections):
        kinds, keys, values = (list(column) for column in zip(*operations, strict=True))
        packed.append(
            frames.pack_section(number, b"%016d" % number, number, bytes(kinds), range(len(keys)), keys, values)
        )
    frame = frames.pack_frame(frames.WRITE, 7, 99, packed, remaining_ms=300)
    header = frames.check_frame(frame, frames.WRITE, frames.Limits())
    assert (header.config_num, header.remaining_ms, header.issued_ms, header.sections) == (
        7,
        300,
        99,
        len(sections),
    )
    for number, (section, operations) in enumerate(zip(frames.unpack_sections(frame), sections, strict=True)):
        assert (section.shard, section.session) == (number, b"%016d" % number)
        assert list(zip(section.kinds, section.keys, section.values, strict=True)) == operations
    for end in range(len(frame)):
        with pytest.raises(MalformedFrame):
            frames.check_frame(frame[:end], frames.WRITE, frames.Limits())
    values = [value for operations in sections for _, _, value in operations]
    reply = frames.pack_reply(5, [frames.pack_results(bytes(len(values)), values)])
    clock, (results,) = frames.unpack_reply(reply)
    assert clock == 5 and results.values == values and set(results.statuses) == {Status.OK}


def test_a_reply_with_a_false_length_reserves_no_memory() -> None:
    lie = bytearray(frames.pack_reply(5, [frames.pack_results(bytes(1), [b"v"])]))
    # The offset of the section's operation count.
    at = frames.REPLY.size + frames.REPLY_SECTION.size - 8
    assert int.from_bytes(lie[at : at + 4], "little") == 1
    lie[at : at + 4] = (2**28).to_bytes(4, "little")
    tracemalloc.start()
    try:
        with pytest.raises(MalformedFrame, match="does not have the length"):
            frames.unpack_reply(bytes(lie))
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


@given(st.one_of(st.none(), st.binary(max_size=9)), st.binary(max_size=9), st.integers(0, 1000))
@settings(deadline=None)
def test_cas_and_scan_arguments_are_packed_and_unpacked(expected: bytes | None, new: bytes, limit: int) -> None:
    assert frames.unpack_cas(frames.pack_cas(expected, new)) == (expected, new)
    assert frames.unpack_scan(frames.pack_scan(new, limit)) == (new, limit)


PREFIXED = st.lists(
    st.tuples(st.integers(0, 254) | st.integers(1, 8), st.sampled_from([b"a/", b"b/", b"b/1", b"c", b"a"])),
    min_size=1,
    max_size=6,
)


@pytest.mark.costly
@given(st.lists(PREFIXED, min_size=1, max_size=3), st.sampled_from([frames.WRITE, frames.READ]), st.data())
@settings(max_examples=examples(300), deadline=None)
def test_the_fast_key_check_allows_nothing_that_the_full_check_forbids(
    sections: list[list[tuple[int, bytes]]], kind: int, data: st.DataObject
) -> None:
    packed = []
    for operations in sections:
        kinds, keys = bytes(kind for kind, _ in operations), [key for _, key in operations]
        numbers = range(len(keys)) if kind == frames.WRITE else ()
        packed.append(frames.pack_section(1, bytes(16), 0, kinds, numbers, keys, [b"a/"] * len(keys)))
    frame, prefixes = frames.pack_frame(kind, 7, 99, packed), (b"a/", b"b/")

    def forbids(kind: int, key: bytes, value: bytes) -> bool:
        return kind not in (1, 2, 3, 4, 5, 7, 8, 17, 18, 19, 22, 23, 24, 25) or not key.startswith(prefixes)

    assert only_touches(frame, prefixes) == (forbid(frame, forbids) == frame)
    cut = data.draw(st.integers(0, len(frame)))
    # Arbitrary bytes must not make it raise.
    only_touches(frame[:cut] + data.draw(st.binary(max_size=40)) + frame[cut:], prefixes)


# ---- Sessions and quorums


@given(st.sets(st.integers(1, 9), min_size=1), st.sets(st.integers(1, 9)), st.data())
@settings(deadline=None)
def test_a_joint_quorum_is_a_majority_of_each_voter_set(
    voters: set[int], outgoing: set[int], data: st.DataObject
) -> None:
    membership = Membership(frozenset(voters), frozenset(outgoing))
    match = {node: data.draw(st.integers(0, 5)) for node in voters | outgoing}
    index = quorum_index(membership, match)
    for half in membership.voter_sets:
        assert sum(1 for node in half if match[node] >= index) >= majority(len(half))
    assert any(
        sum(1 for node in half if match[node] > index) < majority(len(half)) for half in membership.voter_sets
    )
    votes = {node: data.draw(st.booleans()) for node in voters | outgoing}
    won = all(sum(votes[node] for node in half) >= majority(len(half)) for half in membership.voter_sets)
    assert (tally(membership, votes) is VoteResult.WON) == won
    assert tally(membership, {}) is VoteResult.PENDING


@pytest.mark.parametrize(
    ("kinds", "only"), [([23, 24], True), ([23, 1], False), ([1, 23], False), ([23, 18], False)]
)
def test_only_a_frame_whose_every_operation_renews_or_releases_passes_as_one(
    kinds: list[int], only: bool
) -> None:
    """Other writes would pass quotas, too."""
    packed = [frames.pack_section(1, b"s" * 16, 0, bytes([kind]), [1], [b"k"], [b"value"]) for kind in kinds]
    assert frames.only_renews(frames.pack_frame(frames.WRITE, 0, 1, packed, version=4)) is only


def test_the_traits_of_released_operations_do_not_change() -> None:
    """The numbers are written out, because replicas of all versions must treat the same log alike."""

    def matching(pattern: re.Pattern[bytes]) -> set[int]:
        return {kind for kind in range(1, 25) if pattern.fullmatch(bytes([kind]))}

    assert matching(frames.SCANNING_KINDS) == {9, 15, 20}
    assert matching(frames.NOT_PLAIN) == {12, 13, 15, 16, 20, 21}
    assert matching(frames.RENEWALS) == {23, 24}
    assert matching(frames.SINGLE_KEY_KINDS) == {1, 2, 3, 4, 5, 7, 8, 17, 18, 19, 22, 23, 24}
    assert frames.NO_GROWTH_KINDS & set(range(25)) == {3, 7, 9, 14, 18, 23, 24}
    assert [frames.MAX_KIND_BY_VERSION[version] for version in (2, 3, 4, 5)] == [7, 16, 24, 24]
