"""Runs a transaction for a caller that supplies an idempotency key: its own session and sequence number.

The caller may retry the transaction at any server, and it is applied only once. A server may already have tried
it in a single group under the same number, as it does for gRPC. So the clerk first queries the outcome of that
number, after which such an attempt can no longer be applied. All servers that got the transaction then run the
same two-phase commit (`Coordinator`).
"""

from functools import partial

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.client.core.operations import IdempotentTransaction, OutcomeQuery
from shardkv.client.errors import Claim
from shardkv.client.internal import ClerkInternals
from shardkv.client.txn.atomic import Outcome
from shardkv.wire.kv.frames import NO_SESSION, Status
from shardkv.wire.kv.transactions import Body


async def transact(
    clerk: AsyncShardClerk,
    body: Body,
    session: bytes,
    seq: int,
    issued_ms: int,
    timeout: float,
    acked_below: int = 0,
    reads_sizes: bool = True,
) -> Outcome:
    """Run the transaction and return its outcome. Without a session, a caller's retry is not deduplicated.

    An `issued_ms` of 0 means now. The caller promises never to retry a number below `acked_below`. For
    `reads_sizes`, see `IdempotentTransaction`. Raises ShardKVError.
    """
    internals = ClerkInternals(clerk)
    if session in (b"", NO_SESSION):
        return await internals.transact(body, timeout)
    deadline = internals.deadline(timeout)
    claim = Claim(session, seq, body.primary_key, issued_ms)
    outcome = await internals.send(partial(OutcomeQuery, claim, acked_below=acked_below), timeout)
    if outcome[0] != Status.ABANDONED:
        return outcome
    max_bytes = internals.limits.value_bytes
    make_operation = partial(
        IdempotentTransaction, body, session, seq, issued_ms, max_bytes=max_bytes, reads_sizes=reads_sizes
    )
    return await internals.send(make_operation, internals.remaining(deadline))
