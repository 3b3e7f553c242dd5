"""With `in_pages`, `History` has the same changes as without it, in replies of a bounded size."""

from datetime import UTC, datetime
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client.change_history.pager import PastChange
from shardkv.gateway.service import HISTORY_PAGE_BYTES, KVService
from tests.sim.loop import run

TIME = datetime.fromtimestamp(1_800_000_000.001, UTC)
VERSION = (1 << 63) - 1
LARGE = bytes(HISTORY_PAGE_BYTES)


def replies_for(changes, in_pages):
    async def history(*_):
        for change in changes:
            yield change

    async def call():
        service = KVService(None, mock.Mock(history=history))
        return [reply async for reply in service.History(pb.HistoryRequest(in_pages=in_pages), None)]

    return run(call())


@pytest.mark.parametrize(
    ("values", "page_lengths"),
    [([], []), ([b"", None], [2]), ([LARGE, b"a", b"b", LARGE], [1, 2, 1]), ([b"v"] * 1500, [1285, 215])],
)
def test_pages_have_the_changes_in_order_and_a_large_one_has_its_own(values, page_lengths):
    changes = [PastChange(bytes([at % 256]), TIME, VERSION, value, value) for at, value in enumerate(values)]
    pages = replies_for(changes, in_pages=True)
    assert [each for reply in pages for each in reply.page] == replies_for(changes, in_pages=False)
    assert [len(reply.page) for reply in pages] == page_lengths
    assert all(reply.ByteSize() <= HISTORY_PAGE_BYTES or len(reply.page) == 1 for reply in pages)


def test_a_change_tells_an_empty_value_from_an_absent_or_unknown_one():
    changes = [PastChange(b"k", TIME, 1, b"", b""), PastChange(b"k", TIME, 2, None, None, False)]
    assert replies_for(changes, in_pages=False) == [
        pb.HistoryReply(change={"key": b"k", **fields}, time_ms=1_800_000_000_001)
        for fields in ({"version": 1, "previous": b"", "previous_known": True}, {"version": 2, "absent": True})
    ]
