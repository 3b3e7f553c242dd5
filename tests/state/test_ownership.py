"""The state machine of shard ownership: every path through its table, and the order of queued events."""

from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.source import FreezePolicy
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.recovery.reassignment import Reassignment
from shardkv.shardctrler.shard_map import Change, Merge, Move, Split
from shardkv.state.codec import cursor_to_pb, decode_descriptor, encode_descriptor
from shardkv.state.ownership import (
    JOURNAL,
    TRANSITIONS,
    Cursor,
    DropShard,
    Event,
    Ownership,
    ShardDescriptor,
    State,
)
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv_addons.backup.history.last_holders import GroupShards, held_ranges
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, LOST, ONE, TWO

EMPTY = MemoryEngine(SimDisk(Random(1)).open())


def reachable(start: State) -> set[State]:
    found, todo = {start}, [start]
    while todo:
        state = todo.pop()
        for (old, _), new in TRANSITIONS.items():
            if old is state and new not in found:
                found.add(new)
                todo.append(new)
    return found


def test_every_state_leads_to_every_other() -> None:
    for start in State:
        assert reachable(start) == set(State), start


def test_a_shard_that_leaves_and_returns_makes_two_migrations() -> None:
    ownership = Ownership(1, joins=(1, 1))
    ownership.learn(CREATED)
    ownership.learn(LOST)
    ownership.learn(Change(3, moves=(Move(1, b"", b"", TWO, ONE),)))
    descriptor = ownership.descriptors[1]
    assert descriptor.state is State.LENDING and len(descriptor.queue) == 1, (
        "the return migration waits for the outbound one"
    )
    assert ownership.freeze(1, 2, 0) and not ownership.freeze(1, 2, 0), "a repetition has no effect"
    assert ownership.release(1, 2) == [DropShard(1, b"", b"")]
    assert descriptor.state is State.PULLING and descriptor.epoch == 3
    assert ownership.release(1, 2) == []


def test_skipped_keys_follow_merges_and_splits_until_their_shard_leaves() -> None:
    ownership = Ownership(1, joins=(1, 1))
    ownership.learn(Change(1, moves=(Move(1, b"", b"m", None, ONE),)))
    ownership.learn(Change(2, moves=(Move(2, b"m", b"", TWO, ONE),)))
    ownership.learn(Change(3, merge=Merge(1, 2, holder=1)))
    ownership.serve_empty(2, 2, is_skip=True)
    left = ownership.descriptors[1]
    assert list(left.skipped_keys) == [(b"m", b"")] and not ownership.descriptors[2].skipped_keys
    assert decode_descriptor(encode_descriptor(left)) == left
    left.session_source = 0
    ownership.learn(Change(4, split=Split(1, b"t", 3, holder=1)))
    right = ownership.descriptors[3]
    assert (list(left.skipped_keys), list(right.skipped_keys)) == ([(b"m", b"t")], [(b"t", b"")])
    right.session_source = 0
    ownership.learn(Change(5, moves=(Move(3, b"t", b"", ONE, TWO),)))
    assert ownership.freeze(3, 5, 0) and ownership.release(3, 5) and not right.skipped_keys


def test_a_reassignment_prefers_any_copy_with_data_to_skipped_keys() -> None:
    skipped = KeyRanges.of([(b"m", b"")]).to_field()

    def plan(*copies):
        found = [ctl.Holdings(group=ctl.Claim(gid=gid), held=[copy]) for gid, copy in enumerate(copies, 1)]
        return Reassignment(found, [(b"", b"")], [], num=9, next_shard=5, default_owner=1)

    newer = ctl.HeldShard(shard=1, epoch=4, is_complete=True, is_outgoing=True, skipped_keys=skipped)
    older = ctl.HeldShard(shard=2, start=b"m", epoch=2, is_complete=True, is_outgoing=True)
    both = plan(newer, older)
    assert [(each.start, each.gid) for each in both.shards] == [(b"", 1), (b"m", 2)] and not both.discards_data
    alone = plan(newer)
    assert alone.discards_data and "have no copy left, and are LOST" in alone.lines[0]


def test_a_range_is_not_fetched_while_its_old_copy_is_frozen() -> None:
    """The shard migrates out as a whole and is split meanwhile, and one half comes back."""
    ownership = Ownership(1, joins=(1, 1))
    ownership.learn(CREATED)
    ownership.learn(LOST)
    ownership.freeze(1, 2, 0)
    ownership.learn(Change(3, split=Split(1, b"m", 2, holder=2)))
    ownership.learn(Change(4, moves=(Move(2, b"m", b"", TWO, ONE),)))
    assert ownership.descriptors[2].state is State.ABSENT, "its release would delete what arrives"
    ownership.release(1, 2)
    assert ownership.descriptors[2].state is State.PULLING
    ownership.check()


def test_gains_of_one_range_wait_for_one_another_in_order() -> None:
    """If a later gain went first, the source and the target would wait for each other forever.

    Shard 1 migrates out as a whole and is frozen. Meanwhile the other group splits it, gives the right half
    away, gets it back, merges the halves, and gives the whole shard back.
    """
    ownership = Ownership(1, joins=(1, 1))
    ownership.learn(CREATED)
    ownership.learn(LOST)
    ownership.freeze(1, 2, 0)
    ownership.learn(Change(3, split=Split(1, b"m", 2, holder=2)))
    ownership.learn(Change(4, moves=(Move(2, b"m", b"", TWO, ONE),)))
    ownership.learn(Change(5, moves=(Move(2, b"m", b"", ONE, TWO),)))
    ownership.learn(Change(6, merge=Merge(1, 2, holder=2)))
    ownership.learn(Change(7, moves=(Move(1, b"", b"", TWO, ONE),)))
    # A restart may reorder the descriptors, which must not matter.
    ownership.descriptors = dict(reversed(ownership.descriptors.items()))
    ownership.release(1, 2)
    assert ownership.descriptors[2].state is State.PULLING, "the earlier gain is fetched first"
    assert ownership.descriptors[1].state is State.ABSENT
    ownership.finish_install(2, 4)
    assert ownership.descriptors[2].state is State.LENDING
    ownership.freeze(2, 5, 0)
    ownership.release(2, 5)
    assert ownership.descriptors[1].state is State.PULLING
    ownership.check()


def test_a_split_and_a_merge_wait_for_both_descriptors() -> None:
    ownership = Ownership(2, joins=(1, 1))
    ownership.learn(Change(1, moves=(Move(1, b"", b"", ONE, TWO),)))
    ownership.learn(Change(2, split=Split(1, b"m", 2, holder=2)))
    ownership.learn(Change(3, merge=Merge(1, 2, holder=2)))
    ownership.learn(Change(4, moves=(Move(1, b"", b"", TWO, ONE),)))
    descriptor = ownership.descriptors[1]
    assert descriptor.state is State.PULLING and [pending.event for pending in descriptor.queue] == [
        Event.SPLIT,
        Event.MERGE,
        Event.LOST,
    ]
    ownership.finish_install(1, 1)
    assert descriptor.end == b"m" and descriptor.state is State.SERVING, (
        "the merge waits until the new shard has its session entries"
    )
    ownership.finish_session_copy(2)
    assert descriptor.end == b"" and descriptor.state is State.SERVING, (
        "the move waits until the merged shard has all session entries"
    )
    ownership.finish_session_copy(1)
    assert (
        descriptor.state is State.LENDING
        and descriptor.end == b""
        and ownership.descriptors[2].state is State.ABSENT
    )
    assert ownership.serves_epoch(1, 1) and not ownership.serves_epoch(1, 4)
    for one in ownership.descriptors.values():
        assert decode_descriptor(encode_descriptor(one)) == one
        one.attempt, one.given_up = 3, (2, 7)
        assert decode_descriptor(encode_descriptor(one)) == one


def test_an_interrupted_copy_resumes_before_the_source_closes() -> None:
    """The target has no leader or no space for a minute. The source must not close with that whole backlog left
    to copy.
    """
    options = MigrationOptions()
    closing, descriptor, position = FreezePolicy(options), ShardDescriptor(1, State.LENDING, epoch=5), 0

    def asks() -> bool:
        request = pb.PullRequest(shard=1, epoch=5, gid=2, joined=1, can_finish=True, level=LEVEL)
        getattr(request, "from").CopyFrom(cursor_to_pb(Cursor(JOURNAL, b"", position)))
        return closing.should_freeze(descriptor, request, EMPTY)

    descriptor.journal_length = options.freeze_items + 100
    assert not asks()
    descriptor.journal_length += 600_000
    while not asks():
        position += options.chunk_items
        descriptor.journal_length += options.chunk_items // 2
    assert descriptor.journal_length - position <= options.freeze_items


def test_after_a_merge_no_older_copy_of_either_half_counts_as_the_newest() -> None:
    """The right half came from another group, which still has its copy. A restore takes each key from its last
    holder.
    """
    source, target = Ownership(1, joins=(1, 1)), Ownership(2, joins=(1, 1))
    changes = (
        Change(1, moves=(Move(1, b"", b"m", None, TWO), Move(2, b"m", b"", None, ONE))),
        Change(2, moves=(Move(2, b"m", b"", ONE, TWO),)),
        Change(3, merge=Merge(1, 2, holder=2)),
    )
    for change in changes:
        source.learn(change)
        target.learn(change)
    assert source.freeze(2, 2, 0)
    target.finish_install(2, 2)
    assert target.descriptors[1].contains(b"x") and source.descriptors[2].state is State.FROZEN
    groups = [GroupShards("giver", source), GroupShards("taker", target)]
    assert {piece.group for piece in held_ranges(groups, "")} == {"taker"}
