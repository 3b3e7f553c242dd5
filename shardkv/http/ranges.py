"""The routes that list and watch a prefix. Each prints the JSON of the `shardkv` command with the same name."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from math import ceil
from typing import Any

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.principal import PRINCIPAL
from shardkv.http.connection import JSON, json_line
from shardkv.http.errors import invalid
from shardkv.http.exchange import Exchange
from shardkv.http.targets import Query
from shardkv.wire.kv.frames import FIRST_KEY, after_prefix, round_up_bound
from shardkv.wire.util.key_text import json_bytes

JSON_LINES = "application/x-ndjson"
# A watch's response begins with its first event, so that an error before that gets its status. A resumed watch
# may have no event for long, so its response begins after this time.
HEAD_DELAY_MS = 1000


async def serve_scan(exchange: Exchange) -> Any:
    query = Query(exchange.query, ("prefix", "after", "limit", "keys_only"))
    prefix, after, keys_only = query.key("prefix"), query.key("after"), query.flag("keys_only")
    limit = query.positive("limit")
    above = round_up_bound(after + b"\0", exchange.clerk.known_limits.key_bytes) if after else FIRST_KEY
    request = pb.ScanRequest(start=max(prefix, above), end=after_prefix(prefix), keys_only=keys_only)

    async def pages() -> AsyncIterator[list[object]]:
        if not above or (request.end and request.end <= request.start):
            return
        async for reply in _replies(exchange, "Scan", request, limit):
            yield [json_bytes(item.key) if keys_only else _entry_of(item) for item in reply.items]

    return await _stream_array(exchange, pages())


async def serve_ls(exchange: Exchange) -> Any:
    query = Query(exchange.query, ("prefix", "delimiter", "limit"))
    request = pb.ListRequest(prefix=query.key("prefix"), delimiter=query.key("delimiter", default=b"/"))
    if not request.delimiter:
        raise invalid("the delimiter is empty: /v1/scan?keys_only lists all keys")
    replies = _replies(exchange, "List", request, query.positive("limit"))
    return await _stream_array(exchange, ([*map(json_bytes, reply.keys)] async for reply in replies))


async def _replies(exchange: Exchange, method: str, request: Any, limit: int) -> AsyncIterator[Any]:
    """The pages of a `Scan` or a `List`, with at most `limit` keys in all, unless that is 0."""
    request.limit = limit
    while True:
        PRINCIPAL.get().recheck()
        reply = await exchange.call(method, request)
        yield reply
        if limit:
            request.limit -= len(reply.items if isinstance(reply, pb.ScanReply) else reply.keys)
        if not reply.more or (limit and not request.limit):
            return
        request.start = reply.next


async def _stream_array(exchange: Exchange, pages: AsyncIterator[list[object]]) -> Any:
    """Send the elements of all pages as one JSON array. Only one page is in memory at a time."""
    has_elements = False
    async for page in pages:
        if page:
            await exchange.begin_stream(JSON)
            elements = json.dumps(page).removeprefix("[").removesuffix("]")
            await exchange.stream.write(f"{', ' if has_elements else '['}{elements}".encode())
            has_elements = True
    await exchange.begin_stream(JSON)
    await exchange.stream.write(b"]\n" if has_elements else b"[]\n")
    return exchange.stream


async def serve_watch(exchange: Exchange) -> Any:
    query = Query(exchange.query, ("prefix", "after", "limit", "previous", "no_reset", "heartbeat_ms"))
    prefix, limit, heartbeat_ms = query.key("prefix"), query.positive("limit"), query.positive("heartbeat_ms")
    # The service reports an idle watch at each tick, so that the response begins after one tick at the latest.
    ticks_per_heartbeat = ceil(heartbeat_ms / HEAD_DELAY_MS)
    request = pb.WatchRequest(
        start=prefix,
        end=after_prefix(prefix),
        after=query.text("after"),
        previous=query.flag("previous"),
        no_reset=query.flag("no_reset"),
        heartbeat_ms=heartbeat_ms // ticks_per_heartbeat if heartbeat_ms else HEAD_DELAY_MS,
    )
    events = idle_ticks = 0
    async with aclosing(exchange.call_stream("Watch", request)) as replies:
        async for reply in replies:
            await exchange.begin_stream(JSON_LINES)
            is_event = reply.WhichOneof("what") is not None
            idle_ticks += not is_event
            if is_event or idle_ticks == ticks_per_heartbeat:
                idle_ticks = 0
                await exchange.stream.write(json_line(_event_of(reply)))
            events += is_event
            if limit and events == limit:
                break
    return exchange.stream


def _entry_of(item: pb.Item) -> dict[str, object]:
    return {
        "key": json_bytes(item.key),
        "value": None if item.absent else json_bytes(item.value),
        "version": item.version if item.HasField("version") else None,
    }


def _event_of(reply: pb.WatchReply) -> dict[str, object]:
    fields: dict[str, object] = {"token": reply.token}
    if reply.HasField("reset"):
        fields["reset"] = {"start": json_bytes(reply.reset.start), "end": json_bytes(reply.reset.end)}
    elif reply.HasField("change"):
        change = reply.change
        fields |= _entry_of(change)
        if change.previous_known:
            fields["previous"] = json_bytes(change.previous) if change.HasField("previous") else None
    return fields
