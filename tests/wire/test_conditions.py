"""Which operations have a condition on a version, and what follows from that for their frames."""

import pytest

from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import DELETE, IF_VERSION, KEY_VERSIONS_VERSION, PREPARE, PUT, TRANSACT, Trait
from shardkv.wire.kv.transactions import Body, ParticipantList, Prepare, pack, pack_prepare
from shardkv.wire.kv.versions import (
    fingerprint_of_version,
    frame_version,
    is_conditional_delete,
    needs_versions,
    pack_if_version,
)

CONDITIONAL = pack(Body(((b"k", fingerprint_of_version(7)),)))
IMITATION = pack(Body(writes=((PUT, b"k", fingerprint_of_version(7)),)))


@pytest.mark.parametrize(
    ("kind", "value", "has_condition"),
    [
        (IF_VERSION, pack_if_version(7, DELETE), True),
        (TRANSACT, CONDITIONAL, True),
        (frames.TRANSACT_FULL, CONDITIONAL, True),
        (PREPARE, pack_prepare(Prepare(1, ParticipantList(1, ((b"", b""),)), CONDITIONAL)), True),
        (TRANSACT, IMITATION, False),
        (TRANSACT, CONDITIONAL[1:], False),
        (PUT, CONDITIONAL, False),
    ],
    ids=["write", "transaction", "full", "prepare", "in a value", "malformed", "as a value"],
)
def test_only_a_real_condition_needs_the_newest_frame_version(kind, value, has_condition):
    assert needs_versions(kind, value) == has_condition
    assert (frame_version(bytes([PUT, kind]), [b"", value]) == KEY_VERSIONS_VERSION) == has_condition


def test_a_put_whose_value_looks_like_a_conditional_delete_is_none():
    argument = pack_if_version(7, DELETE)
    assert is_conditional_delete(IF_VERSION, argument) and not is_conditional_delete(PUT, argument)


def test_kinds_are_selected_by_one_trait_and_excluded_by_another():
    assert IF_VERSION in frames.kinds_with(Trait.SINGLE_KEY)
    assert IF_VERSION not in frames.kinds_with(Trait.SCANS)
    assert DELETE in frames.kinds_with(Trait.NO_GROWTH)
    assert DELETE not in frames.kinds_with(Trait.NO_GROWTH, without=Trait.SINGLE_KEY)
