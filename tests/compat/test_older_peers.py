"""A server or clerk that is too old causes one error that names the remedy, and nothing is written."""

import asyncio

import pytest

from shardkv import BadRequest, ShardKVError
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import FOR_BOTH, FOR_READ
from shardkv.wire.kv.history import HistoryRequest
from shardkv.wire.kv.watches import Packer
from tests.client.one_clerk import against_one_group

UPGRADE = "upgrade all servers first"


def intercept(group, reply_to):
    """Let `reply_to(method, payload)` reply instead of the group, unless it returns None."""
    call = group.call

    async def intercepted(address, method, payload, timeout):
        return reply_to(method, payload) or await call(address, method, payload, timeout)

    group.call = intercepted


def reject_ordered_frames(group, text):
    def reply_to(method, payload):
        is_ordered = method == "kv.write" and frames.read_header(payload).version == frames.ORDERED_VERSION
        return reject(Code.BAD_REQUEST, text) if is_ordered else None

    intercept(group, reply_to)


def incr_and_expire(clerk):
    return asyncio.gather(clerk.incr("k", timeout=2), clerk.expire("k", 50, timeout=2), return_exceptions=True)


# ---- Old servers


@against_one_group
async def test_a_rejected_frame_names_the_remedy_and_writes_nothing(group, clerk):
    await clerk.put("k", "1")
    reject_ordered_frames(group, "malformed request: the frame has version 7, but this server reads 2 to 6")
    for error in await incr_and_expire(clerk):
        assert isinstance(error, ShardKVError) and UPGRADE in str(error), error
        assert type(error).__name__ != "OutcomeUnknown"
    entry = await clerk.get_entry("k")
    assert (entry.value, entry.ttl) == (b"1", None)


async def take_lock(clerk):
    clerk._core.keep_alive._contended.add(b"k")  # Such a server would also reject a hold that skips the queue.
    async with clerk.lock("k"):
        pass


@pytest.mark.parametrize(
    ("method", "use"),
    [
        ("kv.queue", take_lock),
        ("kv.watch", lambda clerk: anext(clerk.watch("k"))),
        ("kv.snapshot", lambda clerk: clerk.snapshot(prefix="k").__aenter__()),
        ("kv.history", lambda clerk: anext(clerk.history("k", since=0))),
    ],
)
@against_one_group
async def test_a_call_that_a_server_lacks_names_the_remedy(group, clerk, *, method, use):
    unknown = reject(Code.BAD_REQUEST, f"a group has no call {method!r}")
    intercept(group, lambda called, _: unknown if called == method else None)
    with pytest.raises(BadRequest, match=UPGRADE):
        await use(clerk)
    assert group.value(b"k") is None


@against_one_group
async def test_a_history_page_without_the_later_fields_names_the_remedy(group, clerk):
    page = Packer()
    page.numbers += (1, 1, 0, False, 0, 1)
    intercept(group, lambda method, _: ok_reply(page.packed()) if method == "kv.history" else None)
    with pytest.raises(BadRequest, match=UPGRADE):
        await anext(clerk.history("k", since=0))


@against_one_group
async def test_a_transaction_fails_if_it_cannot_validate_a_ttl(group, clerk):
    await clerk.put("k", "1", ttl=50)
    read_entries = clerk._read_entries
    clerk._read_entries = lambda keys, purpose, timeout: read_entries(
        keys, FOR_READ if purpose == FOR_BOTH else purpose, timeout
    )  # An old server replies to both alike, without a stamp.
    with pytest.raises(BadRequest, match=UPGRADE):
        async with clerk.transaction() as tx:
            tx.put("other", "1")
            await tx.get_entry("k")
    assert group.value(b"other") is None


# ---- Old clerks


@pytest.mark.parametrize("later_fields", [(), (5,)])
def test_a_history_request_without_the_later_fields_names_the_remedy(later_fields):
    request = Packer()
    request.numbers += (0, 1, 0, 0, 0, *later_fields)
    request.strings += (b"a", b"b")
    with pytest.raises(frames.MalformedFrame, match="upgrade its package"):
        HistoryRequest.unpack(request.packed())


def test_a_frame_of_the_first_release_names_the_remedy():
    with pytest.raises(frames.MalformedFrame, match="upgrade its package"):
        frames.read_header(frames.MAGIC + bytes([frames.FIRST_VERSION - 1]) + bytes(64))
