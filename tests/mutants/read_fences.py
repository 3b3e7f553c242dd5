"""Bugs in the closing check of read fences."""

import pytest

from shardkv.server.reads.read_fences import ReadFenceService
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.read_fences import FenceRequest


def a_close_overlooks_writes(patch: pytest.MonkeyPatch) -> None:
    """The close trusts that the hold has stopped all writes."""

    def is_unchanged(self: ReadFenceService, request: FenceRequest, ranges: KeyRanges) -> bool:
        return not self._is_locked(ranges)

    patch.setattr(ReadFenceService, "_is_unchanged", is_unchanged)


def a_close_overlooks_prepared_transactions(patch: pytest.MonkeyPatch) -> None:
    original = ReadFenceService._is_unchanged

    def is_unchanged(self: ReadFenceService, request: FenceRequest, ranges: KeyRanges) -> bool:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(self, "_is_locked", lambda ranges: False)
            return original(self, request, ranges)

    patch.setattr(ReadFenceService, "_is_unchanged", is_unchanged)
