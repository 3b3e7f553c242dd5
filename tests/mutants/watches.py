"""Bugs in watches: in the change buffer of replicas, and in what they report."""

from unittest import mock

import pytest

from shardkv.server import watching
from shardkv.server.watching import WatchService
from shardkv.state.change_buffer import ChangeBuffer


def a_watch_begins_at_the_present_after_a_move(patch: pytest.MonkeyPatch) -> None:
    original = ChangeBuffer.arrival_index
    patch.setattr(ChangeBuffer, "arrival_index", lambda self, *which: max(original(self, *which), self.last))


def a_gap_in_the_change_buffer_is_ignored(patch: pytest.MonkeyPatch) -> None:
    original = WatchService._changes_after

    def as_if_the_buffer_had_everything(self, *arguments):  # type: ignore[no-untyped-def]
        with mock.patch.object(self._machine.change_buffer, "base", 0):
            return original(self, *arguments)

    patch.setattr(WatchService, "_changes_after", as_if_the_buffer_had_everything)
    patch.setattr(ChangeBuffer, "check", lambda self, index, term: None)


def the_current_pairs_are_read_without_a_barrier(patch: pytest.MonkeyPatch) -> None:
    async def reply_wrongly(self: WatchService, parts, with_previous, size):  # type: ignore[no-untyped-def]
        return watching._build_reply(parts, self._collect_updates(parts, with_previous, is_current=True))

    patch.setattr(WatchService, "_reply", reply_wrongly)


def a_watch_stays_at_a_group_that_its_keys_have_left(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChangeBuffer, "append_event", lambda self, index, now_ms, event: None)
