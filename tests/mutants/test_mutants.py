"""Mutation testing of the test suite: each classic bug in the table is planted, and has to be found.

A mutant (in the files beside this one) is a small patch of the production code. `walk` runs it against the
seeds of one scenario (random walks over bare Raft cores, a group, a cluster and so on) until one fails. If that
takes more seeds than the bound, the simulation is too weak. `invariant` is for bugs whose order of events is
too rare for random walks: one named test has to fail. The same seed or test must pass without the bug.
`python -m tests.mutants.test_mutants` prints the `first_seed` with which each mutant takes only one seed.
"""

import inspect
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from shardkv.client import ShardClerk
from shardkv.client._sync import driver
from shardkv.state import deduplication as kept_records
from shardkv.wire.kv import frames
from tests.client.coordination import test_blocking_locks, test_locks
from tests.client.core import test_frames_that_get_lost, test_in_doubt_writes, test_order_of_writes
from tests.client.one_group import OneGroup
from tests.client.txn import test_transaction_bodies as bodies
from tests.cluster import test_replaced_members as replaced
from tests.helpers.power import Power
from tests.mutants import (
    batching,
    disks,
    expiry,
    locks,
    members,
    raft,
    read_fences,
    reads,
    sessions,
    shards,
    snapshots,
    transactions,
    watches,
)
from tests.mutants.planting import Patch, Scenario, Survived, find
from tests.raft import (
    test_clocks,
    test_disk_hangs,
    test_leaders_at_work,
    test_leases_in_handovers,
    test_narrow_links,
    test_power_failures,
    test_reads_and_flow,
    test_wal,
)
from tests.raft.catch_up import test_installs, test_snapshot_streams, test_snapshots
from tests.raft.integrity import test_repair
from tests.raft.membership import test_incarnations
from tests.raft.protocol import test_leases_and_quorums, test_message_checks, test_without_state
from tests.server import test_group_levels, test_watches
from tests.server import test_transactions as steps
from tests.server.migration import test_migration
from tests.server.reads import test_read_fences, test_reply_limits
from tests.server.writes import test_group_commit
from tests.shardctrler import test_controller
from tests.sim import fenced_reads, lock_order, loop, lost_groups, raft_walk, snapshotting
from tests.sim.models import migration_chain
from tests.sim.raft import operators
from tests.sim.soaks import raft_soak, soak, strike_soak, users_soak
from tests.sim.workloads import watches as watching
from tests.state import (
    test_expiry,
    test_journal,
    test_machine,
    test_ownership,
    test_session_copy,
    test_time,
    test_transaction_parts_machine,
)
from tests.state import test_transactions_moving as moving
from tests.storage import test_checkpoints, test_engines, test_rocks

# ---- Scenarios for random walks


def raft_orders(seed: int) -> None:
    raft_walk.run_seed(seed)


def operators_scenario(seed: int) -> None:
    operators.run_seed(seed)


def raft_scenario(seed: int) -> None:
    raft_soak.run_seed(seed)


def cluster_scenario(seed: int) -> None:
    if not soak.has_distant_sites(seed):  # Such a seed can take minutes.
        loop.run(soak.scenario(seed), limit=soak.LIMIT_SECONDS)


def strikes_scenario(seed: int) -> None:
    strike_soak.run_seed(seed)


def users_scenario(seed: int) -> None:
    users_soak.run_seed(seed)


def watchers_scenario(seed: int) -> None:
    loop.run(watching.scenario(seed), limit=soak.LIMIT_SECONDS)


def lock_order_scenario(seed: int) -> None:
    lock_order.run_seed(seed)


def snapshots_scenario(seed: int) -> None:
    snapshotting.run_seed(seed)


def read_fences_scenario(seed: int) -> None:
    fenced_reads.run_seed(seed)


def migration_orders(seed: int) -> None:
    migration_chain.walk(seed)


def session_copy_orders(seed: int) -> None:
    """Restart a machine while a split or merge copies the session entries a few at a time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kept_records, "COPY_PAGE_SESSIONS", test_session_copy.STEP)
        test_session_copy.test_each_write_is_applied_once_on_all_replicas_at_any_stage_of_the_session_copy(seed)


def lost_groups_scenario(seed: int) -> None:
    loop.run(lost_groups.scenario(seed), limit=lost_groups.LIMIT_SECONDS)


SLOW = (cluster_scenario, lost_groups_scenario, strikes_scenario, users_scenario, watchers_scenario)


# ---- How a mutant is found


@dataclass
class Finder:
    scenario: Scenario
    max_seeds: int = 1  # The mutant must be found within this many seeds.
    # The seed that found it last is tried first. If a change has moved it, the other seeds follow.
    first_seed: int = 0


def walk(scenario: Scenario, max_seeds: int, first_seed: int = 0) -> Finder:
    return Finder(scenario, max_seeds, first_seed)


def invariant(test: Callable[..., object], *arguments: object) -> Finder:
    """Find a mutant with one named test. `arguments` are its first arguments, and the others are fixtures."""

    def scenario(seed: int) -> None:
        names = list(inspect.signature(test).parameters)[len(arguments) :]
        with fixtures(names) as found:
            test(*arguments, **found)

    return Finder(scenario)


@contextmanager
def fixtures(names: list[str]) -> Iterator[dict[str, object]]:
    directory = Path(tempfile.mkdtemp())
    try:
        with pytest.MonkeyPatch.context() as patch:
            found: dict[str, object] = {"tmp_path": directory, "monkeypatch": patch}
            if "power" in names:
                (directory / "disk").mkdir()
                found["power"] = Power(patch, directory / "disk")
            if "clerk" in names:
                found["group"] = group = OneGroup(4)
                patch.setattr(driver, "TcpDialer", lambda **_: group)
                with ShardClerk(["c:1"]) as clerk:
                    yield {name: (found | {"clerk": clerk})[name] for name in names}
            else:
                yield {name: found[name] for name in names}
    finally:
        shutil.rmtree(directory)


MUTANTS: dict[Patch, Finder] = {
    # ---- Raft
    raft.a_term_is_forgotten_in_a_crash: walk(raft_scenario, 60),
    raft.a_vote_is_forgotten_in_a_crash: walk(raft_orders, 1000),
    raft.votes_for_everybody: walk(raft_orders, 1000),
    raft.compares_lengths_before_terms: walk(raft_orders, 1000, first_seed=12),
    raft.votes_for_shorter_logs: walk(raft_orders, 1000),
    raft.commits_older_terms_by_counting: walk(raft_orders, 1000, first_seed=551),
    raft.counts_itself_before_the_sync: walk(raft_orders, 1000, first_seed=6),
    raft.a_snapshot_rolls_back: invariant(
        test_snapshots.test_a_snapshot_that_the_log_overtook_during_verification_is_not_installed
    ),
    raft.a_torn_tail_is_left: walk(raft_scenario, 60),
    raft.a_change_of_members_undoes_another: walk(operators_scenario, 40),
    raft.the_log_goes_before_the_state_is_durable: walk(raft_scenario, 60, first_seed=2),
    raft.the_applied_index_runs_ahead_of_the_data: walk(raft_scenario, 60, first_seed=27),
    raft.the_data_runs_ahead_of_the_applied_index: walk(raft_scenario, 150, first_seed=1),
    raft.replies_before_the_sync: walk(raft_orders, 1000),
    raft.does_not_truncate_a_conflict: walk(raft_orders, 1000),
    raft.an_old_append_truncates: walk(raft_orders, 1000, first_seed=254),
    raft.a_minority_is_enough: walk(raft_orders, 1000),
    raft.the_log_does_not_follow_an_installed_snapshot: walk(raft_orders, 1000, first_seed=17),
    raft.writes_in_flight_are_clamped_one_too_high: walk(raft_orders, 1000, first_seed=4),
    raft.a_deferred_reply_gets_a_newer_term: walk(raft_scenario, 60, first_seed=7),
    raft.requests_votes_before_the_sync: walk(raft_scenario, 60),
    raft.the_header_of_the_state_file_is_unchecked: invariant(
        test_engines.test_every_bit_of_a_state_file_is_inside_its_checksum
    ),
    raft.the_status_of_an_iterator_is_unchecked: invariant(
        test_rocks.test_corruption_in_any_block_of_a_table_is_found_by_a_scan_or_at_startup
    ),
    raft.no_sync_at_append: walk(raft_scenario, 60),
    raft.no_directory_sync_after_a_rename: walk(raft_scenario, 60),
    raft.unsynced_data_counts_as_durable_after_a_restart: walk(raft_scenario, 60),
    raft.the_checksum_of_messages_is_unchecked: walk(raft_scenario, 60, first_seed=7),
    raft.the_number_of_a_stream_is_unchecked: invariant(
        test_snapshots.test_two_streams_of_one_state_are_never_spliced
    ),
    raft.campaigns_without_a_state: invariant(
        test_without_state.test_a_replica_without_a_state_never_leads_and_serves_no_reads
    ),
    raft.keeps_leading_while_its_disk_hangs: invariant(
        test_disk_hangs.test_a_leader_whose_disk_hangs_is_replaced_within_1500_ms
    ),
    # ---- Batching across connections
    batching.merged_writes_get_each_others_results: walk(
        test_group_commit.test_clerks_with_one_caller_each_get_exact_results_under_faults_and_moves, 3
    ),
    batching.an_old_write_is_merged_with_new_ones: invariant(
        test_group_commit.test_a_bad_old_or_oversized_write_does_not_affect_the_others
    ),
    batching.merged_appends_are_not_counted: invariant(
        test_group_commit.test_appends_to_a_large_value_do_not_spend_the_work_budget_of_others
    ),
    batching.a_get_joins_the_barrier_in_flight: invariant(
        test_group_commit.test_a_get_does_not_join_a_barrier_that_began_before_it
    ),
    # ---- Reads
    reads.a_new_leader_serves_reads_at_once: walk(raft_orders, 1000),
    reads.a_receipt_confirms_a_read: invariant(test_narrow_links.test_a_receipt_confirms_no_read),
    reads.a_receipt_extends_a_lease: invariant(test_narrow_links.test_a_receipt_extends_no_lease),
    reads.a_lease_without_end: walk(raft_orders, 1000, first_seed=11),
    reads.a_lease_without_its_margin: invariant(
        test_leases_and_quorums.test_a_lease_expires_before_the_lease_promises_despite_clock_drift
    ),
    reads.a_lease_outlives_a_transfer: walk(raft_orders, 1000, first_seed=5),
    reads.a_lease_outlives_a_handover: invariant(
        test_leases_in_handovers.test_a_leader_that_hands_over_serves_no_stale_read_under_its_lease,
        "slow syncs",
    ),
    reads.a_lease_counts_replicas_without_a_promise: invariant(
        test_leases_and_quorums.test_replies_without_a_lease_promise_give_no_lease
    ),
    reads.a_promise_is_counted_in_ticks: invariant(
        test_leases_and_quorums.test_a_burst_of_delayed_ticks_does_not_end_a_lease_promise
    ),
    reads.a_learner_confirms_its_own_read: invariant(
        test_leases_and_quorums.test_a_read_index_request_confirms_the_leader_only_if_the_two_are_a_quorum
    ),
    reads.a_follower_reads_before_it_has_applied: invariant(
        test_leaders_at_work.test_reads_on_followers_see_all_that_was_acknowledged
    ),
    reads.reads_without_a_quorum: invariant(
        test_leaders_at_work.test_reads_on_followers_see_all_that_was_acknowledged
    ),
    reads.a_joint_membership_is_skipped: walk(raft_orders, 1000, first_seed=29),
    reads.a_membership_holds_only_once_it_is_committed: walk(raft_orders, 1000, first_seed=24),
    reads.a_lost_disk_comes_back_as_if_nothing_was_lost: walk(cluster_scenario, 60, first_seed=2),
    reads.joint_reads_need_only_one_majority: invariant(
        test_leases_and_quorums.test_a_read_under_joint_consensus_needs_both_majorities, (4, 5)
    ),
    reads.learners_count_in_the_read_quorum: invariant(
        test_leases_and_quorums.test_learners_confirm_neither_reads_nor_leases
    ),
    reads.a_joint_lease_needs_only_one_majority: invariant(
        test_leases_and_quorums.test_a_lease_under_joint_consensus_needs_both_majorities, (4, 5)
    ),
    reads.a_lease_is_counted_from_the_receipt: invariant(
        test_leases_and_quorums.test_a_lease_starts_when_its_round_was_sent_not_when_the_reply_arrived
    ),
    reads.a_snapshots_membership_is_lost: walk(raft_orders, 1000),
    reads.a_restore_forgets_the_memberships_of_the_kept_suffix: walk(raft_orders, 1000, first_seed=39),
    # ---- Shards
    shards.serves_before_its_join_is_registered: walk(lost_groups_scenario, 20),
    shards.any_incarnation_may_register_a_join: walk(lost_groups_scenario, 20, first_seed=1),
    shards.learns_configurations_from_before_its_join: walk(lost_groups_scenario, 20, first_seed=1),
    shards.another_incarnation_replies_to_a_pull: walk(lost_groups_scenario, 40, first_seed=3),
    shards.a_retry_is_a_new_write: invariant(
        test_order_of_writes.test_a_retry_keeps_its_number_if_the_first_attempt_may_have_been_applied
    ),
    shards.sessions_do_not_merge: walk(session_copy_orders, 60),
    shards.writes_are_not_remembered: walk(session_copy_orders, 60),
    shards.sessions_do_not_migrate: walk(cluster_scenario, 60),
    shards.sessions_do_not_split: walk(session_copy_orders, 60, first_seed=25),
    shards.sessions_are_not_in_the_snapshot: walk(cluster_scenario, 60),
    shards.the_journal_is_not_replayed: walk(cluster_scenario, 60),
    shards.the_last_chunk_does_not_wait_for_the_freeze: walk(cluster_scenario, 60),
    shards.a_move_ends_before_its_journal_does: walk(strikes_scenario, 30),
    shards.a_frozen_source_takes_its_shard_back_unconfirmed: walk(strikes_scenario, 30),
    shards.a_source_takes_back_a_shard_that_was_split: walk(strikes_scenario, 30, first_seed=1),
    shards.the_source_deletes_before_the_target_has_the_shard: invariant(
        test_migration.test_a_closed_shard_takes_no_write_and_keeps_its_data_until_the_target_serves
    ),
    shards.a_merge_forgets_which_groups_its_keys_left: invariant(
        test_ownership.test_after_a_merge_no_older_copy_of_either_half_counts_as_the_newest
    ),
    shards.a_merge_forgets_what_was_read_in_the_other_half: invariant(
        test_transaction_parts_machine.test_no_key_appears_in_a_range_that_a_transaction_has_read_while_its_shard_is_split_and_merged
    ),
    shards.serves_while_pulling: walk(migration_orders, 1500),
    shards.serves_when_frozen: walk(migration_orders, 1500),
    shards.a_chunk_is_installed_wherever_the_cursor_is: walk(cluster_scenario, 60),
    shards.a_configuration_is_skipped: walk(migration_orders, 1500),
    shards.the_source_thaws_after_a_timeout: walk(migration_orders, 1500),
    shards.the_source_freezes_for_a_target_without_space: invariant(
        test_migration.test_a_source_does_not_close_for_a_target_that_runs_out_of_space_at_the_end_of_the_copy
    ),
    shards.takes_back_what_was_not_given_up: walk(migration_orders, 1500, first_seed=158),
    shards.the_journal_follows_the_batches: invariant(
        test_machine.test_replicas_agree_however_entries_are_batched
    ),
    # ---- Disks
    disks.a_rejected_sender_does_not_check_its_files: invariant(
        test_checkpoints.test_a_sender_finds_the_corruption_for_which_its_table_is_rejected
    ),
    disks.received_blocks_are_not_verified: invariant(
        test_checkpoints.test_the_receiver_detects_corruption_that_the_sender_did_not_verify
    ),
    disks.segments_are_deleted_newest_first: invariant(
        test_power_failures.test_segments_are_durably_removed_oldest_first
    ),
    disks.directories_above_a_log_are_not_synced: invariant(
        test_power_failures.test_a_directory_is_made_with_everything_above_it
    ),
    disks.a_restart_may_name_other_members: invariant(
        test_incarnations.test_a_different_member_list_is_rejected_with_both_lists, {1: "a:1"}
    ),
    disks.a_dropped_log_names_the_members: invariant(
        test_installs.test_a_log_that_a_snapshot_replaced_names_no_members
    ),
    disks.a_fault_of_the_core_is_swallowed: invariant(
        test_message_checks.test_a_replica_stops_on_an_internal_assertion
    ),
    disks.messages_from_peers_are_not_validated: invariant(
        test_message_checks.test_a_follower_sticks_to_the_first_leader_of_a_term
    ),
    disks.a_newer_term_ends_the_promise_to_a_leader: invariant(
        test_leases_and_quorums.test_a_newer_term_does_not_end_a_lease_promise, "vote"
    ),
    disks.a_snapshot_is_acknowledged_before_the_log_follows: invariant(
        test_snapshot_streams.test_a_snapshot_is_acknowledged_only_when_the_new_base_of_the_log_is_durable
    ),
    disks.a_new_address_changes_nothing: invariant(
        test_incarnations.test_a_replica_that_moved_gets_its_new_address
    ),
    disks.members_change_while_a_voter_has_no_state: invariant(
        test_repair.test_the_last_replica_with_a_state_leaves_the_group_only_after_the_repair_of_the_others
    ),
    disks.the_segment_of_the_base_entry_is_deleted: invariant(
        lambda tmp_path: test_wal.test_a_log_holds_what_was_written_across_many_restarts(tmp_path, 30)
    ),
    disks.what_was_received_stays: invariant(
        test_snapshot_streams.test_a_replaced_incoming_snapshot_leaves_no_files
    ),
    disks.snapshots_are_opened_for_absent_followers: invariant(
        test_snapshot_streams.test_no_snapshot_is_opened_for_a_follower_that_is_gone
    ),
    # ---- Session entries
    sessions.sessions_expire_by_their_creation: invariant(test_time.test_a_session_in_use_does_not_expire),
    sessions.a_retry_gets_a_new_issue_time: invariant(
        test_time.test_a_clerk_partitioned_until_its_session_expired_applies_nothing_twice
    ),
    sessions.the_target_ignores_the_clock_of_the_source: invariant(
        test_time.test_a_retry_at_the_next_owner_is_too_old_by_the_sources_time
    ),
    sessions.acknowledged_duplicates_are_applied: invariant(
        test_time.test_a_late_duplicate_of_an_acknowledged_write_is_not_applied_again, frames.APPEND, b"12"
    ),
    sessions.cas_takes_absent_for_empty: invariant(
        test_time.test_cas_distinguishes_an_absent_key_from_an_empty_value
    ),
    sessions.a_merge_overwrites_the_session_of_the_target: invariant(
        test_time.test_a_merge_keeps_what_both_shards_remember_of_one_session
    ),
    sessions.a_page_of_a_scan_repeats_the_last_pair: invariant(
        test_frames_that_get_lost.test_a_scan_over_many_pages_gives_each_pair_once
    ),
    sessions.a_range_delete_takes_its_end: invariant(
        test_reply_limits.test_a_range_delete_keeps_its_end_key, "memory", Path()
    ),
    sessions.new_numbers_after_lost_leadership: invariant(
        test_order_of_writes.test_a_retry_keeps_its_number_if_the_first_attempt_may_have_been_applied
    ),
    sessions.session_reads_bypass_the_batch: invariant(
        test_time.test_a_session_entry_that_expires_within_a_batch_is_gone_for_the_remainder
    ),
    sessions.a_wall_clock_is_the_time_of_the_group: invariant(
        test_clocks.test_a_wrong_wall_clock_barely_moves_the_time, 900_000
    ),
    sessions.one_rejection_fails_the_whole_frame: invariant(
        test_frames_that_get_lost.test_one_bad_operation_among_400_fails_alone
    ),
    sessions.a_reply_has_no_size_limit: invariant(
        test_reply_limits.test_a_reply_stops_at_its_limit_and_marks_what_is_left, frames.GET
    ),
    sessions.a_long_frame_never_yields: invariant(
        test_reply_limits.test_a_shard_that_leaves_between_two_slices_is_not_read_any_more
    ),
    sessions.a_cancelled_write_is_sent_later: invariant(
        test_order_of_writes.test_a_cancelled_write_that_was_not_sent_is_dropped
    ),
    sessions.a_later_write_does_not_wait: invariant(
        test_order_of_writes.test_writes_of_one_clerk_to_a_key_end_in_order, 0
    ),
    sessions.a_later_call_does_not_wait_for_an_in_doubt_write: invariant(
        test_in_doubt_writes.test_a_delayed_write_does_not_land_after_a_later_call, "put", False
    ),
    sessions.writes_are_ordered_only_within_a_lane: walk(cluster_scenario, 60),
    sessions.the_journal_has_an_item_for_each_write: invariant(
        test_journal.test_a_hot_key_is_in_the_journal_once, 0
    ),
    sessions.a_chunk_omits_what_a_frame_changed_behind_its_boundary: invariant(
        test_journal.test_a_chunk_may_end_in_the_middle_of_a_frame
    ),
    sessions.changes_are_paged_by_their_number: invariant(
        test_controller.test_changes_are_paged_by_bytes_and_all_arrive
    ),
    # ---- Transactions
    transactions.a_retried_transaction_is_done_anew: invariant(
        steps.test_a_transaction_that_is_sent_again_is_done_once
    ),
    transactions.only_local_shards_are_written: invariant(
        moving.test_a_write_that_no_shard_applied_is_not_recorded_and_delays_later_ones
    ),
    transactions.ranges_are_not_checked: invariant(bodies.test_a_range_has_no_phantoms),
    transactions.what_was_read_is_not_checked: invariant(
        bodies.test_a_transaction_commits_only_if_what_it_read_still_holds
    ),
    transactions.a_rejection_without_effect_is_cached: invariant(
        moving.test_a_write_that_no_shard_applied_is_not_recorded_and_delays_later_ones
    ),
    transactions.writes_overtake_a_transaction_that_has_to_wait: invariant(
        moving.test_a_write_that_no_shard_applied_is_not_recorded_and_delays_later_ones
    ),
    transactions.transactions_bypass_the_migration_journal: invariant(
        moving.test_a_migrating_shard_journals_what_a_transaction_of_another_shard_changes
    ),
    transactions.a_transaction_is_ordered_by_one_key_only: invariant(
        steps.test_a_clerks_writes_to_each_key_keep_their_order
    ),
    transactions.an_unknown_outcome_is_acknowledged: invariant(
        bodies.test_any_clerk_with_the_error_can_resolve_an_unknown_outcome, True
    ),
    transactions.an_exception_escapes_without_validating_reads: invariant(
        bodies.test_an_error_caused_by_inconsistent_reads_is_not_raised
    ),
    transactions.prefixes_restrict_only_the_primary_key: invariant(
        steps.test_a_transaction_cannot_reach_outside_the_prefixes_of_its_user
    ),
    transactions.a_merge_commits_in_the_order_of_memory: walk(strikes_scenario, 30, first_seed=11),
    transactions.a_split_loses_half_of_a_range_lock: walk(strikes_scenario, 30, first_seed=4),
    transactions.an_unreachable_participant_has_voted_yes: walk(strikes_scenario, 30, first_seed=1),
    transactions.an_unreachable_participant_has_aborted: walk(strikes_scenario, 30, first_seed=1),
    transactions.a_failed_recovery_is_not_repeated: walk(strikes_scenario, 30, first_seed=1),
    # ---- Read fences
    read_fences.a_close_overlooks_writes: walk(read_fences_scenario, 30, first_seed=4),
    read_fences.a_close_overlooks_prepared_transactions: invariant(
        test_read_fences.test_an_acknowledged_transaction_fails_a_close_until_it_is_resolved
    ),
    # ---- Read snapshots
    snapshots.a_barrier_is_released_early: walk(snapshots_scenario, 60, first_seed=2),
    snapshots.an_expired_barrier_counts: walk(snapshots_scenario, 60, first_seed=8),
    snapshots.a_prepare_is_admitted_under_a_barrier: walk(snapshots_scenario, 60, first_seed=13),
    # ---- Watches
    watches.a_watch_begins_at_the_present_after_a_move: walk(watchers_scenario, 10),
    watches.a_watch_stays_at_a_group_that_its_keys_have_left: walk(watchers_scenario, 10),
    watches.a_gap_in_the_change_buffer_is_ignored: walk(watchers_scenario, 30),
    watches.the_current_pairs_are_read_without_a_barrier: invariant(
        test_watches.test_the_current_pairs_include_all_acknowledged_writes
    ),
    # ---- Locks
    locks.a_cancelled_call_leaves_its_lock: invariant(test_locks.test_a_cancelled_call_leaves_no_lock),
    locks.a_forked_child_releases: invariant(
        test_blocking_locks.test_a_forked_child_neither_has_the_lock_nor_releases_it
    ),
    locks.a_dead_waiter_keeps_its_turn: walk(lock_order_scenario, 100),
    locks.a_new_leader_does_not_wait_for_the_waiters: walk(lock_order_scenario, 100, first_seed=17),
    locks.the_newest_waiter_is_first: walk(lock_order_scenario, 100),
    locks.a_returning_waiter_loses_its_place: walk(lock_order_scenario, 100, first_seed=6),
    locks.tickets_ignore_migrations: walk(lock_order_scenario, 100, first_seed=7),
    locks.all_waiters_get_a_turn: walk(lock_order_scenario, 100),
    locks.exclusion_relies_on_the_queue: walk(lock_order_scenario, 100, first_seed=2),
    # ---- Expiry. `tests/sim/test_coordination.py` has the bugs in the expiry rules themselves.
    expiry.deadlines_are_not_in_the_snapshot: walk(cluster_scenario, 60),
    expiry.deadlines_do_not_migrate: walk(cluster_scenario, 60),
    expiry.an_expiry_is_not_in_the_journal: invariant(
        test_expiry.test_keys_that_expire_during_a_migration_are_journaled_for_the_target
    ),
    expiry.deadlines_migrate_unconverted: invariant(
        test_expiry.test_a_key_keeps_its_deadline_wherever_its_shard_migrates
    ),
    expiry.a_tick_expires_a_key_that_a_transaction_holds: invariant(
        test_expiry.test_a_key_that_a_transaction_has_locked_expires_after_the_decision
    ),
    expiry.renewals_are_rejected_on_full_disks: invariant(
        test_expiry.test_full_disks_do_not_expire_keys_that_are_being_renewed
    ),
    expiry.a_closed_shard_expires_keys: invariant(
        test_expiry.test_a_closed_shard_expires_nothing_and_its_keys_can_be_renewed_when_it_opens, 60_000, 3
    ),
    expiry.a_new_owner_has_no_grace_period: invariant(
        test_expiry.test_a_closed_shard_expires_nothing_and_its_keys_can_be_renewed_when_it_opens, 0, 3
    ),
    members.the_copy_of_the_users_has_its_own_list_of_controllers: invariant(
        replaced.test_everyone_is_replaced_one_by_one, 3
    ),
    members.a_removed_controller_reports_no_change: invariant(
        replaced.test_a_removed_controller_that_still_runs_redirects_its_callers
    ),
    members.a_replica_ignores_the_newer_users_of_its_peers: walk(users_scenario, 10),
    members.a_recovered_controller_trusts_its_users: walk(users_scenario, 20),
    members.a_truncated_membership_stays_in_effect: walk(strikes_scenario, 30, first_seed=5),
    members.heartbeats_count_as_progress: invariant(
        replaced.test_clients_leave_a_stalled_follower, "disk full"
    ),
    members.stale_reads_keep_going_to_an_unreachable_replica: invariant(
        replaced.test_clients_leave_a_stalled_follower, "stopped"
    ),
    expiry.ticks_pile_up: invariant(test_expiry.test_a_tick_waits_for_the_one_before),
    expiry.a_stall_counts: invariant(test_expiry.test_a_tick_counts_at_most_one_second),
    expiry.feature_levels_of_replicas_are_not_checked: invariant(
        test_group_levels.test_an_older_member_blocks_all_changes_and_is_named
    ),
}


# These orders of events are rare in random walks. `make test` finds their mutants with a test of the invariant,
# and `make mutants` with the walks.
RARE: dict[Patch, Callable[[], None]] = {
    raft.commits_older_terms_by_counting: (
        test_reads_and_flow.test_an_entry_of_an_older_term_is_committed_with_the_first_of_the_current_term
    ),
    reads.a_lease_without_its_margin: (
        test_reads_and_flow.test_a_lease_is_counted_from_the_sending_and_a_pause_ends_it
    ),
    reads.a_lease_outlives_a_transfer: test_reads_and_flow.test_a_transfer_forfeits_the_lease_permanently,
}


def seed_that_finds(mutant: Patch) -> int:
    finder = MUTANTS[mutant]
    seeds = [(finder.first_seed + tried) % finder.max_seeds for tried in range(finder.max_seeds)]
    with loop.logging_disabled():
        return find(mutant, finder.scenario, seeds)


# A mutant that whole clusters have to find, or an order that is rare, takes minutes: `make mutants` plants
# these. The others check the tests and not the product, so `make test` plants only one in twenty.
CASES = [
    pytest.param(
        mutant,
        id=mutant.__name__,
        marks=[pytest.mark.soak]
        if finder.scenario in SLOW or mutant in RARE
        else [pytest.mark.more_cases] * bool(number % 20),
    )
    for number, (mutant, finder) in enumerate(MUTANTS.items())
]


@pytest.mark.smoke
@pytest.mark.parametrize("mutant", CASES)
@pytest.mark.timeout(1200)
def test_the_mutant_is_found(mutant: Patch) -> None:
    seed_that_finds(mutant)


@pytest.mark.parametrize("mutant", RARE, ids=lambda mutant: mutant.__name__)
def test_its_own_test_finds_the_rare_mutant(mutant: Patch) -> None:
    find(mutant, invariant(RARE[mutant]).scenario, violation=pytest.RaisesExc(AssertionError))


@pytest.mark.costly
def test_the_lost_groups_scenario_passes_without_a_mutant() -> None:
    """The other scenarios have this test in their own files."""
    with loop.logging_disabled():
        lost_groups_scenario(0)


if __name__ == "__main__":
    for each in MUTANTS:
        if each.__name__ in sys.argv or not sys.argv[1:]:
            try:
                print(f"{each.__name__}: first_seed={seed_that_finds(each)}", flush=True)
            except Survived:
                print(f"{each.__name__}: SURVIVED", flush=True)
