"""Bugs that keep data right, but make it unreachable while a fault lasts."""

from unittest import mock

import pytest

from shardkv.client.core.transport import replica_selector, router
from shardkv.client.core.transport.batcher import LoadBatcher
from shardkv.client.core.transport.router import Router
from shardkv.raft.compaction import LogCompactor
from shardkv.raft.protocol.allowance import FullDiskAllowance
from shardkv.raft.relay.dialer import RelayingDialer
from shardkv.server.participant_client import ParticipantClient
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.locating.previous_owners import PreviousOwners
from shardkv.shardctrler.locating.redirects import RedirectGuard
from shardkv.state.ownership import Ownership
from shardkv_ops.observe.diagnosing import availability


def a_reply_without_a_leader_counts_as_a_working_group(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Router, "on_unavailable", lambda self, gid, shards=(): None)
    patch.setattr(Router, "on_reply_overdue", lambda self, gid, shards=(): None)


def a_redirected_shard_does_not_return_to_its_source(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RedirectGuard, "return_shards", mock.AsyncMock())


def a_search_asks_only_the_last_source(patch: pytest.MonkeyPatch) -> None:
    sources_of = PreviousOwners.of

    def last_sources(self, shards, config):
        return [source for shard in shards for source in sources_of(self, [shard], config)[:1]]

    patch.setattr(PreviousOwners, "of", last_sources)


def a_full_follower_drops_the_first_entry_of_a_leader(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FullDiskAllowance, "admit", lambda self, term, append, log: ())


def only_the_controllers_know_where_a_shard_has_gone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ownership, "_record_departure", lambda self, descriptor: None)
    patch.setattr(Router, "_count_rejection", lambda self, shard: None)


def no_call_is_relayed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RelayingDialer, "_possible_routes", lambda self, address: [])


def a_clerk_ignores_the_boundaries_of_a_group(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(router, "differing_shards", lambda gid, status, config: [])


def reads_stay_with_a_follower_that_is_cut_off(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replica_selector, "REJECTING_SECONDS", float("inf"))


def a_client_knows_only_the_controller_that_nodes_name(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ControllerClient, "_controllers_known_to", mock.AsyncMock(return_value=[]))


def a_transaction_is_resolved_only_at_the_owner(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ParticipantClient, "query_source", mock.AsyncMock(return_value=None))


def status_ignores_departed_groups(patch: pytest.MonkeyPatch) -> None:
    def leaders_in_map(overview):
        return {gid: leader for gid, leader in overview.leaders().items() if gid in overview.config.groups}

    patch.setattr(availability, "_leaders", leaders_in_map)


def a_redirect_counts_as_the_progress_of_a_load(patch: pytest.MonkeyPatch) -> None:
    def extend_deadline(self, write):
        write.extend_deadline(self.flow.last_reply_at)

    patch.setattr(LoadBatcher, "extend_deadline", extend_deadline)


def log_aging_flushes_to_a_full_disk(patch: pytest.MonkeyPatch) -> None:
    on_tick = LogCompactor.on_tick

    def flush_anyway(self, applied, now):
        on_tick(self, applied, now)
        if self._node.disk_space.is_full and now >= self._age_check_at and self._flushing is None:
            self._schedule_age_check()
            self._start_flushing(self._machine.flush())

    patch.setattr(LogCompactor, "on_tick", flush_anyway)
