"""A fake group whose change log is a script of replies."""

from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv.history import LAST_ENTRY, HistoryPage, HistoryRequest
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.log_summary import LogSummary
from tests.client.one_group import OneGroup


class ScriptedLog(OneGroup):
    """A group that sends these pages or rejections in order, and then repeats the last one."""

    def __init__(self, *replies):
        super().__init__()
        self.replies = list(replies)

    async def call(self, address, method, payload, timeout):
        if method != "kv.history":
            return await super().call(address, method, payload, timeout)
        request = HistoryRequest.unpack(payload)
        if request.after == LAST_ENTRY:
            # With a `through` of 0, the script's first page chooses the end of the listing.
            summary = LogSummary(KeyRanges.of([request.span]), [], 0, 0, 0, (0, 0), False)
            return ok_reply(HistoryPage([], LAST_ENTRY, LAST_ENTRY, 0, summary=summary.pack()).pack())
        reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
        return reject(reply, "not now") if isinstance(reply, Code) else ok_reply(reply.pack())

    async def versions(self, since=0, **options):
        async with AsyncShardClerk(["c:1"], dialer=self, rng=Random(1)) as clerk:
            return [change.version async for change in clerk.history("a/", since=since, **options)]
