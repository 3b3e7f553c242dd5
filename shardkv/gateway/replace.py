"""A put on condition that its key exists (HTTP's `If-Match: *`), as a compare-and-swap loop on its version.

The groups have no such operation. With an identity, the writes of the loop have consecutive numbers, and only
their results decide how it goes on. The groups record those results. So every repetition, at any proxy, takes
the same steps to the same reply, whatever it reads.
"""

import asyncio
from random import Random
from typing import Any

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.errors import CallFailed, ErrorCode, Scope
from shardkv.gateway.executor import OPTIONS, KeyOperation
from shardkv.gateway.service import KVService
from shardkv.gateway.transactions import MAX_ATTEMPTS
from shardkv.wire.kv.frames import DELETE, IF_VERSION, Status
from shardkv.wire.kv.versions import ABSENT, ANY_VERSION, pack_if_version
from shardkv.wire.util import backoff

IMPOSSIBLE_VERSION = ANY_VERSION - 1  # Versions follow the clock in microseconds, so no key reaches this one.


async def replace_value(
    service: KVService, rng: Random, request: pb.PutIfRequest, context: Any
) -> pb.PutIfReply:
    """Like `PutIf`, for any version of an existing key. It modifies the request. Raises CallFailed."""
    calls: Any = service  # Its methods for one key are generated, and have no types.
    read = pb.GetRequest(key=request.key, want_version=True)
    for attempt in range(MAX_ATTEMPTS):
        version = (await calls.Get(read, context)).version
        # The put is sent even for an absent key, because an earlier request may have succeeded with its number.
        request.version = IMPOSSIBLE_VERSION if version == ABSENT else version
        reply: pb.PutIfReply = await calls.PutIf(request, context)
        request.identity.seq += 1
        if reply.done or await _is_absent(service, request, context):
            return reply
        request.identity.seq += 1
        await asyncio.sleep(backoff.with_jitter(backoff.delay_after(attempt, OPTIONS.backoff_seconds), rng))
    text = "other writes kept changing the key: nothing was done, so try again as a new request"
    raise CallFailed(ErrorCode.CONFLICT, text, scope=Scope.IDENTITY)


async def _is_absent(service: KVService, request: pb.PutIfRequest, context: Any) -> bool:
    """Delete the key if it is absent. That changes nothing, but unlike a read, it has a recorded result."""
    probe = KeyOperation(IF_VERSION, request.key, pack_if_version(ABSENT, DELETE))
    done = await service.write_one(context, probe, request)
    return done.status == Status.NOT_FOUND
