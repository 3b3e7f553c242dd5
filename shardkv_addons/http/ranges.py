"""The routes that list and watch a prefix. Each prints the JSON of the `shardkv` command with the same name."""

import json
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from json.encoder import encode_basestring_ascii
from math import ceil
from typing import Any, NamedTuple

from aiohttp import web

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.principal import PRINCIPAL
from shardkv.wire.kv.entries import unpack_value_and_version
from shardkv.wire.kv.frames import FIRST_KEY, after_prefix, round_up_bound
from shardkv.wire.util.key_text import json_bytes
from shardkv_addons.http.connection import JSON, json_line, response
from shardkv_addons.http.errors import invalid
from shardkv_addons.http.exchange import Exchange
from shardkv_addons.http.targets import Query

JSON_LINES = "application/x-ndjson"
# A watch's response begins with its first event, so that an error before that gets its status. A resumed watch
# may have no event for long, so its response begins after this time.
HEAD_DELAY_MS = 1000


class Page(NamedTuple):
    """One page of a listing."""

    elements: list[str]  # Each is in JSON.
    has_more: bool
    next_start: bytes


ReadPage = Callable[[], Awaitable[Page]]  # It reads the page at which its request now stands.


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

    async def read_page() -> Page:
        handler = exchange.clerk.service.read_scan_page  # Unlike `Scan`, it builds no message for each key.
        finished, cursor, keys, entries = await exchange.call("Scan", request, handler)
        elements = map(_format_bytes, keys) if keys_only else map(_format_entry, keys, entries)
        return Page(list(elements), not finished, cursor)

    return await _stream_listing(exchange, request, read_page)


async def serve_ls(exchange: Exchange) -> web.StreamResponse:
    query = Query(exchange.query, ("prefix", "delimiter", "limit"))
    request = pb.ListRequest(prefix=query.key("prefix"), delimiter=query.key("delimiter", default=b"/"))
    if not request.delimiter:
        raise invalid("the delimiter is empty: /v1/scan?keys_only lists all keys")
    request.limit = query.positive("limit")

    async def read_page() -> Page:
        reply = await exchange.call("List", request)
        return Page(list(map(_format_bytes, reply.keys)), reply.more, reply.next)

    return await _stream_listing(exchange, request, read_page)


async def _stream_listing(exchange: Exchange, request: Any, read_page: ReadPage) -> web.StreamResponse:
    """Send all pages of a `Scan` or a `List` as one JSON array. The request's `limit` applies to them all."""
    if exchange.method == "HEAD":
        request.limit = 1  # One key suffices to find the status that a GET would have.
        await read_page()
        await exchange.begin_stream(JSON)
        return exchange.stream
    has_more = True
    while has_more:
        text, has_more = await _next_text(request, read_page, has_begun=exchange.has_stream)
        if not has_more and not exchange.has_stream:
            return response(200, text)  # A whole listing needs only one write.
        if text:
            await exchange.begin_stream(JSON)
            await exchange.stream.send(text)
        del text  # It would otherwise stay in memory while the next page is awaited.
    return exchange.stream


async def _next_text(request: Any, read_page: ReadPage, has_begun: bool) -> tuple[bytes, bool]:
    """Advance the request by one page. Returns its part of the array, and whether another page follows."""
    PRINCIPAL.get().recheck()
    elements, has_more, request.start = await read_page()
    if request.limit:
        request.limit -= len(elements)
        has_more = has_more and request.limit > 0
    if has_more and not elements:
        return b"", True
    separator = ", " if elements else ""
    head = separator if has_begun else "["
    tail = "" if has_more else "]\n"
    return f"{head}{', '.join(elements)}{tail}".encode(), has_more


def _format_bytes(data: bytes) -> str:  # Hot path: runs per key.
    """The JSON of `json_bytes`. `json.dumps` would take several times as long for a string."""
    try:
        return encode_basestring_ascii(data.decode())
    except UnicodeDecodeError:
        return json.dumps(json_bytes(data))


def _format_entry(key: bytes, entry: bytes) -> str:  # Hot path: runs per key.
    """The JSON of `_entry_of`, for a packed entry."""
    value, version = unpack_value_and_version(entry)
    return f'{{"key": {_format_bytes(key)}, "value": {_format_bytes(value)}, "version": {version or "null"}}}'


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
