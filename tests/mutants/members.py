"""Bugs that show when members are replaced, or when a replica cannot make progress."""

import pytest

from shardkv.access.peer_users import PeerUsers
from shardkv.client.core.transport.replica_selector import ExcludedReplicas
from shardkv.raft.monitoring.stall import StallDetector
from shardkv.raft.protocol.membership import MembershipHistory
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.long_polls import LongPolls
from shardkv.shardctrler.server import ControllerServer
from shardkv_ops.process.serving import user_sources


def the_copy_of_the_users_has_its_own_list_of_controllers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        user_sources, "ControllerClient", lambda shared, *rest: ControllerClient(shared.configured, *rest)
    )


def a_replica_ignores_the_newer_users_of_its_peers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PeerUsers, "on_announcement", lambda self, sender, version: None)


def a_recovered_controller_trusts_its_users(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ControllerServer, "outdated_users_reason", lambda self: "")


def a_removed_controller_reports_no_change(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LongPolls, "poll", LongPolls.wait_while)
    patch.setattr(ControllerServer, "_successor", lambda self: "")


def heartbeats_count_as_progress(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StallDetector, "update", lambda self, *state: None)


def stale_reads_keep_going_to_an_unreachable_replica(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ExcludedReplicas, "best", lambda self, preferred, addresses: preferred)


def a_truncated_membership_stays_in_effect(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MembershipHistory, "truncate", lambda self, index: False)
