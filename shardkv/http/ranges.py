"""The routes that list and watch a prefix. Each prints the JSON of the `shardkv` command with the same name."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import aclosing
from math import ceil
from typing import Any

from aiohttp import web

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.principal import PRINCIPAL
from shardkv.http.connection import JSON, json_line, response
from shardkv.http.errors import invalid
from shardkv.http.exchange import Exchange
from shardkv.http.targets import Query
from shardkv.wire.kv.frames import FIRST_KEY, after_prefix, round_up_bound
from shardkv.wire.util.key_text import json_bytes

JSON_LINES = "application/x-ndjson"
# A watch's response begins with its first event, so that an error before that gets its status. A resumed watch
# may have no event for long, so its response begins after this time.
HEAD_DELAY_MS = 1000

ElementsOf = Callable[[Any], list[object]]  # It converts the reply with a page to the elements of a JSON array.


async def serve_scan(exchange: Exchange) -> web.StreamResponse:
    query = Query(exchange.query, ("prefix", "after", "limit", "keys_only"))
    prefix, after, keys_only = query.key("prefix"), query.key("after"), query.flag("keys_only")
    limit = query.positive("limit")
    above = round_up_bound(after + b"\0", exchange.clerk.known_limits.key_bytes) if after else FIRST_KEY
    request = pb.ScanRequest(
        start=max(prefix, above), end=after_prefix(prefix), limit=limit, keys_only=keys_only
    )
    if not above or (request.end and request.end <= request.start):
        return response(200, json_line([]))

    def elements_of(reply: pb.ScanReply) -> list[object]:
        return [json_bytes(item.key) if keys_only else _entry_of(item) for item in reply.items]

    return await _stream_listing(exchange, "Scan", request, elements_of)


async def serve_ls(exchange: Exchange) -> web.StreamResponse:
    query = Query(exchange.query, ("prefix", "delimiter", "limit"))
    request = pb.ListRequest(prefix=query.key("prefix"), delimiter=query.key("delimiter", default=b"/"))
    if not request.delimiter:
        raise invalid("the delimiter is empty: /v1/scan?keys_only lists all keys")
    request.limit = query.positive("limit")
    return await _stream_listing(exchange, "List", request, lambda reply: [*map(json_bytes, reply.keys)])


async def _stream_listing(
    exchange: Exchange, method: str, request: Any, elements_of: ElementsOf
) -> web.StreamResponse:
    """Send all pages of a `Scan` or a `List` as one JSON array. The request's `limit` applies to them all."""
    if exchange.method == "HEAD":
        request.limit = 1  # One key suffices to find the status that a GET would have.
        await exchange.call(method, request)
        await exchange.begin_stream(JSON)
        return exchange.stream
    has_elements, has_more = False, True
    while has_more:
        page, has_more = await _read_page(exchange, method, request, elements_of)
        if page:
            page = (b", " if has_elements else b"[") + page
            await exchange.begin_stream(JSON)
            await exchange.stream.send(page)
            has_elements = True
        del page  # It would otherwise stay in memory while the next one is awaited.
    await exchange.begin_stream(JSON)
    await exchange.stream.send(b"]\n" if has_elements else b"[]\n")
    return exchange.stream


async def _read_page(
    exchange: Exchange, method: str, request: Any, elements_of: ElementsOf
) -> tuple[bytes, bool]:
    """Advance the request by one page. Returns the JSON of its elements, and whether another page follows."""
    PRINCIPAL.get().recheck()
    reply = await exchange.call(method, request)
    elements = elements_of(reply)
    has_more = reply.more
    request.start = reply.next
    if request.limit:
        request.limit -= len(elements)
        has_more = has_more and request.limit > 0
    return json.dumps(elements).removeprefix("[").removesuffix("]").encode(), has_more


async def serve_watch(exchange: Exchange) -> web.StreamResponse:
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
                line = json_line(_event_of(reply))
                del reply  # Only the line is counted, and only while it is being sent.
                await exchange.stream.send(line)
                del line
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
