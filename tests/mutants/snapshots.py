"""Bugs in the write barriers of read snapshots."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from shardkv.client.snapshots.coordinator import SnapshotCoordinator
from shardkv.server.snapshots.service import SnapshotService
from shardkv.state.txn.group_participants import GroupParticipants
from shardkv.wire.kv.snapshots import Action, Outcome, SnapshotReply, SnapshotRequest


def a_barrier_is_released_early(patch: pytest.MonkeyPatch) -> None:
    """Each group's barrier is released as soon as that group has reported."""
    original = SnapshotCoordinator._request

    async def request(self: SnapshotCoordinator, gid: int, sent: SnapshotRequest) -> SnapshotReply:
        reply = await original(self, gid, sent)
        if sent.action is not Action.BARRIER:
            return reply
        return await original(self, gid, SnapshotRequest(Action.OPEN, sent.id, barrier=reply.index))

    async def release(self: SnapshotCoordinator, opened: Mapping[int, SnapshotReply]) -> object:
        return opened

    patch.setattr(SnapshotCoordinator, "_request", request)
    patch.setattr(SnapshotCoordinator, "_release", release)


def an_expired_barrier_counts(patch: pytest.MonkeyPatch) -> None:
    """A leader opens the snapshot although it has released the barrier after its hold time."""
    raise_barrier, open_snapshot = SnapshotService._raise_barrier, SnapshotService._open
    reports: dict[tuple[SnapshotService, bytes], SnapshotReply] = {}

    async def remember(self: SnapshotService, request: SnapshotRequest) -> SnapshotReply:
        reports[self, request.id] = await raise_barrier(self, request)
        return reports[self, request.id]

    async def open_anyway(self: SnapshotService, request: SnapshotRequest) -> SnapshotReply:
        reply = await open_snapshot(self, request)
        if reply.outcome is not Outcome.RELEASED or (self, request.id) not in reports:
            return reply
        return await self._propose(replace(request, barrier=0, ranges=reports[self, request.id].ranges))

    patch.setattr(SnapshotService, "_raise_barrier", remember)
    patch.setattr(SnapshotService, "_open", open_anyway)


def a_prepare_is_admitted_under_a_barrier(patch: pytest.MonkeyPatch) -> None:
    original = GroupParticipants._prepare

    def prepare(self: GroupParticipants, *arguments: Any) -> bytes:
        standing, self._barriers.standing = self._barriers.standing, {}
        try:
            return original(self, *arguments)
        finally:
            self._barriers.standing = standing

    patch.setattr(GroupParticipants, "_prepare", prepare)
