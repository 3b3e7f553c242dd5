"""The search finds planted faults. Each property can fail, and each kind of fault in a scope has an effect."""

from dataclasses import replace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.server.migration.target import ShardFetcher
from shardkv.server.peers import PeerClient
from shardkv.server.recovery.peer_recoveries import PeerRecoveries
from shardkv.server.recovery.reconciler import Reconciler
from shardkv.shardctrler.recovery import loss, reassignment
from shardkv.state import commands
from shardkv.state.codec import cursor_to_pb
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import JOURNAL, Ownership, ShardDescriptor, State
from shardkv_ops.observe.diagnosing import diagnosis
from shardkv_ops.observe.diagnosing.departed import DepartedGroup
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind
from tests.mutants.recoveries import a_recovered_group_checks_nothing
from tests.ownership import group
from tests.ownership.__main__ import main
from tests.ownership.liveness import FALSE_ALARM, STUCK
from tests.ownership.scopes import CI, Scope, scripted
from tests.ownership.search import CRASH, search
from tests.ownership.writes import LAST_COPY, LOST_WRITE, TWO_OWNERS, Checked, Deleted, KeyWrites, Unsafe

pytestmark = pytest.mark.costly

ONE_MOVE = Scope(groups=2, changes=1, disasters=0)
ONE_RECOVERY = replace(ONE_MOVE, disasters=1)


def a_chunk_is_final_without_a_freeze(patch):
    original = source._reply

    def reply(machine, descriptor, request, end):
        chunk = original(machine, descriptor, request, end)
        chunk.final = end.phase == JOURNAL
        return chunk

    patch.setattr(source, "_reply", reply)


def a_target_confirms_a_partial_copy(patch):
    patch.setattr(Ownership, "serves_epoch", lambda self, shard, epoch: shard in self.descriptors)


def a_stale_chunk_is_installed(patch):
    original = ShardMachine._install_chunk

    def install(self, chunk, index):
        descriptor = self.ownership.descriptors[chunk.shard]
        chunk.attempt = descriptor.attempt
        getattr(chunk, "from").CopyFrom(cursor_to_pb(descriptor.cursor))
        return original(self, chunk, index)

    patch.setattr(ShardMachine, "_install_chunk", install)


def silence_counts_as_a_confirmation(patch):
    original = PeerClient.call

    async def call(self, gid, addresses, method, payload):
        body = await original(self, gid, addresses, method, payload)
        return pb.ServesReply(restarted=True).SerializeToString() if body is None else body

    patch.setattr(PeerClient, "call", call)


def a_recovery_trusts_its_whole_log(patch):
    patch.setattr(group, "unproven_takeovers", lambda ownership, tail: [])


def a_recovery_deletes_every_partial_copy(patch):
    original = Reconciler._run_round

    async def run_round(self):
        for each in list(self.machine.ownership.in_state(State.PULLING)):
            await self.replica.propose(commands.abandon(each.shard, each.epoch, each.attempt))
        await original(self)

    patch.setattr(Reconciler, "_run_round", run_round)


def a_source_acts_on_a_reply_from_before_a_recovery(patch):
    patch.setattr(PeerRecoveries, "on_announced", lambda *_: None)


def a_repair_overlooks_all_copies(patch):
    original = reassignment.Reassignment._assign
    patch.setattr(reassignment.Reassignment, "_assign", lambda self, span, copies: original(self, span, []))


def status_reports_no_disagreement(patch):
    patch.setattr(diagnosis, "ownership_problems", lambda overview: [])


def a_source_never_serves_again(patch):
    patch.setattr(Ownership, "thaw", lambda *_: False)


def a_move_back_ignores_a_split(patch):
    original = ShardDescriptor.is_returning.fget

    def is_returning(self):
        unsplit = [replace(each, start=self.start, end=self.end, foreign_change=0) for each in self.queue]
        return original(replace(self, queue=unsplit))

    patch.setattr(ShardDescriptor, "is_returning", property(is_returning))


def an_abandoned_copy_keeps_its_cursor(patch):
    original = Ownership.abandon

    def abandon(self, shard, epoch, attempt):
        cursor = self.descriptors[shard].cursor
        effects = original(self, shard, epoch, attempt)
        self.descriptors[shard].cursor = cursor
        return effects

    patch.setattr(Ownership, "abandon", abandon)


def a_cancelled_move_waits_for_its_source(patch):
    """The target gives up only once the source has replied that it took the shard back."""
    patch.setattr(ShardFetcher, "_is_cancelled", lambda *_: False)


def a_departed_group_can_stop_at_once(patch):
    patch.setattr(DepartedGroup, "can_stop", True)


def status_calls_a_stall_a_loss(patch):
    original = diagnosis.stuck_migrations

    def stuck_migrations(overview):
        return [Problem(ProblemKind.LOST_SHARD, each) for each in original(overview)]

    patch.setattr(diagnosis, "stuck_migrations", stuck_migrations)


def a_loss_shows_no_keys(patch):
    original = loss.as_json
    patch.setattr(loss, "as_json", lambda lines, lost=(), **more: original(lines, **more))


def a_release_raises(patch):
    patch.setattr(Ownership, "release", lambda *_: 1 / 0)


# Each row has a fault, the scope in which the search finds it, and the property that it violates.
FAULTS = [
    (a_chunk_is_final_without_a_freeze, ONE_MOVE, TWO_OWNERS),
    (a_recovered_group_checks_nothing, ONE_RECOVERY, TWO_OWNERS),
    (a_target_confirms_a_partial_copy, ONE_MOVE, LOST_WRITE),
    (a_repair_overlooks_all_copies, Scope(kinds="lose"), LOST_WRITE),
    (a_recovery_deletes_every_partial_copy, ONE_RECOVERY, LAST_COPY),
    (status_reports_no_disagreement, ONE_RECOVERY, STUCK),
    (a_release_raises, ONE_MOVE, CRASH),
    (a_move_back_ignores_a_split, scripted("move 1 2,split 1,move 1 1", groups=2), STUCK),
    (an_abandoned_copy_keeps_its_cursor, replace(ONE_MOVE, abandons=1), LOST_WRITE),
    (a_cancelled_move_waits_for_its_source, CI["cancelled-then-stopped"], STUCK),
    (a_departed_group_can_stop_at_once, CI["forced-leave"], LOST_WRITE),
    (status_calls_a_stall_a_loss, replace(ONE_MOVE, watched=True), FALSE_ALARM),
    (a_loss_shows_no_keys, replace(ONE_RECOVERY, kinds="lose"), LAST_COPY),
]
# These faults show only if the scope also has the further bound.
BOUNDED_FAULTS = [
    (a_stale_chunk_is_installed, replace(ONE_MOVE, abandons=1), {"delays": 1}, LOST_WRITE),
    (a_source_acts_on_a_reply_from_before_a_recovery, Scope(groups=2), {"delays": 1}, LOST_WRITE),
    (silence_counts_as_a_confirmation, ONE_RECOVERY, {"silent": 1}, TWO_OWNERS),
    (a_recovery_trusts_its_whole_log, replace(ONE_RECOVERY, abandons=1), {"tails": True}, LOST_WRITE),
    (a_source_never_serves_again, ONE_MOVE, {"abandons": 1}, CRASH),
]


@pytest.mark.parametrize(("plant", "scope", "violated"), FAULTS)
def test_a_planted_fault_violates_its_property(monkeypatch, plant, scope, violated):
    plant(monkeypatch)
    result = search(scope, max_violations=3)
    assert violated in [violation.property for violation in result.violations], str(result)


@pytest.mark.parametrize(("plant", "scope", "bound", "violated"), BOUNDED_FAULTS)
def test_a_planted_fault_shows_only_with_the_bound_that_it_needs(monkeypatch, plant, scope, bound, violated):
    plant(monkeypatch)
    assert search(scope).has_passed
    result = search(replace(scope, **bound))
    assert [violation.property for violation in result.violations] == [violated], str(result)


SCOPES = [scope for _, scope, _ in FAULTS] + [replace(scope, **bound) for _, scope, bound, _ in BOUNDED_FAULTS]


@pytest.mark.parametrize("scope", dict.fromkeys(each for each in SCOPES if each not in CI.values()), ids=str)
def test_the_scope_of_a_fault_passes_without_it(scope):
    """`test_scopes.py` searches the scopes in `CI`."""
    result = search(scope)
    assert result.has_passed, str(result)


def test_only_a_release_may_delete_the_last_copy_although_it_is_outdated():
    at_source_only = KeyWrites(writes=frozenset([1 << 1]), last_owner=2)
    no_copies = Checked(copies=((),), is_disaster=False)
    assert not no_copies.apply(0, Deleted(1, is_release=True).apply(0, at_source_only)).writes
    with pytest.raises(Unsafe, match=LOST_WRITE):
        no_copies.apply(0, Deleted(1).apply(0, at_source_only))


def test_the_command_prints_the_shortest_trace_and_fails(monkeypatch, capsys):
    a_chunk_is_final_without_a_freeze(monkeypatch)
    assert main(["--groups", "2", "--disasters", "0"]) == 1
    assert capsys.readouterr().out.splitlines()[:5] == [
        "VIOLATION: a key has two owners: groups 1 and 2 serve b'1'",
        "   1. admin move 1 2: configuration 3",
        "   2. group 1, learn: configuration 3",
        "   3. group 2, learn: configuration 3",
        "   4. group 2, fetch 1@3: the final chunk",
    ]


def test_the_search_notices_a_refused_script_and_advice_that_never_comes(monkeypatch):
    assert search(scripted("move 1 2,merge 1", groups=2)).unreached == ["changes"]
    assert not search(replace(ONE_MOVE, undos=1)).unreached
    monkeypatch.setattr("tests.ownership.moves.advised_undos", lambda cluster, down: [])
    assert search(replace(ONE_MOVE, undos=1)).unreached == ["undos"]


def test_a_scope_that_is_not_exhausted_fails(capsys):
    assert main(["--groups", "2", "--disasters", "0"]) == 0
    assert main(["--groups", "2", "--disasters", "0", "--seconds", "-1"]) == 1
    assert "NOT EXHAUSTED" in capsys.readouterr().out


@pytest.mark.parametrize(
    "words",
    ["--kinds recovr", "--operations move,swap", "--shards 3", "--delays -1", "--script swap,swap", "huge"],
)
def test_a_mistyped_scope_is_rejected(words):
    with pytest.raises(SystemExit, match="2"):
        main(words.split())
