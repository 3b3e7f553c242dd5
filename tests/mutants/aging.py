"""Bugs that make an old cluster cost more than a new one."""

import pytest

from shardkv.client.core.clerk_core import ClerkCore
from shardkv.raft import compaction
from shardkv.server.migration.service import MigrationService
from shardkv.shardctrler.nodes.state import NodeTable
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import Ownership
from shardkv_addons.backup.archiving.roster import Roster


def a_quiet_log_is_never_compacted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(compaction, "last_aged_index", lambda *arguments: 0)


def a_quiet_state_is_never_flushed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(compaction, "is_costly_to_replay", lambda *arguments: False)


def sessions_expire_only_under_load(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardMachine, "session_tick", lambda self: None)


def former_shards_stay_in_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ownership, "evict_former", lambda self: None)


def a_source_remembers_all_pulls(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MigrationService, "forget_former_shards", lambda self: None)


def a_clerk_keeps_all_sessions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClerkCore, "_prune", lambda self, config: None)


def the_archiver_visits_all_past_groups(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Roster, "set_aside_done", lambda self: None)


def the_planner_visits_all_past_nodes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NodeTable, "present_nodes", lambda self: self.nodes)
