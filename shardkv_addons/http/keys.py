"""The routes `/v1/kv/KEY`: values as raw bodies, and versions as entity tags (RFC 9110, section 13)."""

import re
from functools import partial

from aiohttp import web

from shardkv import ANY_VERSION
from shardkv import shardkv_pb2 as pb
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.wire.kv.ttl import MAX_TTL_MS
from shardkv.wire.kv.versions import ABSENT
from shardkv_addons.http.connection import response
from shardkv_addons.http.errors import HttpError, invalid
from shardkv_addons.http.exchange import Exchange
from shardkv_addons.http.targets import NUMBER, Query, percent_decode

KEYS_PATH = "/v1/kv/"
VALUE_TYPE = "application/octet-stream"


async def serve_key(exchange: Exchange) -> web.StreamResponse:
    key = percent_decode(exchange.path.removeprefix(KEYS_PATH))
    if not key:
        raise invalid(f"the key is empty: use {KEYS_PATH}KEY, or list keys with /v1/scan?prefix=PREFIX")
    if exchange.method == "PUT":
        return await _put(exchange, key)
    Query(exchange.query)  # This rejects all parameters.
    return await (_delete if exchange.method == "DELETE" else _get)(exchange, key)


async def _get(exchange: Exchange, key: bytes) -> web.StreamResponse:
    reply = await exchange.call("Get", pb.GetRequest(key=key, want_version=True))
    if not reply.found:
        raise CallFailed(ErrorCode.NOT_FOUND, "there is no such key")
    headers = _etag_of(reply)
    if_match, if_none_match = exchange.header("If-Match"), exchange.header("If-None-Match")
    if if_match is not None and not _matches(if_match, reply):
        raise _condition_failed(ANY_VERSION)
    # This header uses the weak comparison. A reverse proxy that compresses a response makes its tag weak.
    if if_none_match is not None and _matches(if_none_match.replace("W/", ""), reply):
        return response(304, headers=headers)
    return response(200, reply.value, VALUE_TYPE, headers=headers)


async def _put(exchange: Exchange, key: bytes) -> web.StreamResponse:
    ttl_ms = Query(exchange.query, ("ttl_ms",)).positive("ttl_ms", MAX_TTL_MS)
    if "Content-Range" in exchange.headers:
        raise invalid("a PUT replaces the whole value, so it cannot have a Content-Range")
    version = _required_version(exchange)
    value = await exchange.read_body(await exchange.max_value_bytes())
    if version is None and not ttl_ms and "Idempotency-Key" not in exchange.headers:
        await exchange.call("Put", pb.PutRequest(key=key), partial(exchange.clerk.service.put_value, value))
        return response(204)
    await exchange.reserve_copies(len(value))
    if version is None:
        await exchange.call("Put", pb.PutRequest(key=key, value=value, ttl_ms=ttl_ms))
        return response(204)
    request = pb.PutIfRequest(key=key, value=value, ttl_ms=ttl_ms)
    if version == ANY_VERSION:  # In a `PutIf`, this version would match an absent key too.
        reply = await exchange.call("PutIf", request, exchange.clerk.service.replace_value)
    else:
        request.version = version
        reply = await exchange.call("PutIf", request)
    if not reply.done:
        raise _condition_failed(version)
    return response(204, headers=_etag_of(reply))


async def _delete(exchange: Exchange, key: bytes) -> web.StreamResponse:
    version = _required_version(exchange)
    if version is None:
        await exchange.call("Delete", pb.DeleteRequest(key=key))
    elif version == ABSENT:
        raise invalid("a DELETE cannot have If-None-Match, because it would never delete anything")
    elif not (await exchange.call("DeleteIf", pb.DeleteIfRequest(key=key, version=version))).done:
        raise _condition_failed(version)
    return response(204)


def _required_version(exchange: Exchange) -> int | None:
    """The version that the key of a write must have, if the request has a condition. Raises CallFailed."""
    if "If-Unmodified-Since" in exchange.headers:
        raise invalid("keys have no modification time: use If-Match with the key's ETag")
    if_match, if_none_match = exchange.header("If-Match"), exchange.header("If-None-Match")
    if if_none_match is not None:
        if if_none_match != "*" or if_match is not None:
            raise invalid("in a write, If-None-Match must be *, and cannot be combined with If-Match")
        return ABSENT
    if if_match is None:
        return None
    if if_match == "*":
        return ANY_VERSION
    digits = _unquote(if_match)
    if not NUMBER.fullmatch(digits):
        raise invalid('in a write, If-Match must be * or one ETag from this proxy, such as "42"')
    if not ABSENT < int(digits) < ANY_VERSION:  # No key has these, and the service gives them other meanings.
        raise _condition_failed(ANY_VERSION)
    return int(digits)


def _unquote(tag: str) -> str:
    """The text of an entity tag. Its quotes are optional, because a shell easily removes them."""
    return re.sub('^"(.*)"$', r"\1", tag.strip())


def _matches(tags: str, reply: pb.GetReply) -> bool:
    """Whether a list of entity tags has the version of a key that exists."""
    return tags == "*" or (reply.HasField("version") and str(reply.version) in map(_unquote, tags.split(",")))


def _etag_of(reply: pb.GetReply | pb.PutIfReply) -> dict[str, str]:
    return {"ETag": f'"{reply.version}"'} if reply.HasField("version") else {}


def _condition_failed(required_version: int) -> CallFailed:
    text = (
        "the key exists already" if required_version == ABSENT else "the key has another version, or is absent"
    )
    return HttpError(412, ErrorCode.REFUSED, text)
