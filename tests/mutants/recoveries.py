"""The bugs that versions 0.11 and 0.12 have in the recovery of groups."""

import pytest

from shardkv.server.migration.service import MigrationService
from shardkv.server.recovery.gate import RecoveryGate
from shardkv.server.recovery.reconciler import Reconciler
from shardkv.shardctrler.recovery import loss, reassignment


def a_copy_continues_after_a_recovery(patch: pytest.MonkeyPatch) -> None:
    async def keep(self, shard, epoch):
        return True

    patch.setattr(MigrationService, "_delete_partial_copy", keep)


def a_recovered_group_checks_nothing(patch: pytest.MonkeyPatch) -> None:
    async def run(self):
        self.replica.node.change_membership(self.replica.membership, ends_recovery=True)

    patch.setattr(Reconciler, "run", run)


def a_recovery_trusts_its_last_chunk(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RecoveryGate, "may_be_outdated", False)


def a_target_waits_for_a_deleted_shard(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reassignment, "_orphaned_pulls", lambda held, reported: ())


def a_loss_ignores_silent_departed_groups(patch: pytest.MonkeyPatch) -> None:
    original = loss.possible_holders
    patch.setattr(loss, "possible_holders", lambda history, lost, found, _: original(history, lost, found, ()))
