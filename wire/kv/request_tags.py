"""The wire format of request tags, by which a shard notices that a caller reuses an identity. Pure.

A gRPC or HTTP caller chooses the identity of its write. If it chooses the same one for another request,
deduplication would skip that request and report success. So the gateway ends each section of such a write with
a *tag*, which has the digest of the whole request, like the fingerprint of an idempotency key at Stripe. The
shard keeps the first digest of each identity, and rejects a section with another one.

A tag is an `ABANDON` whose number lies beyond every session's window, so a group below
`Feature.REQUEST_TAGS` only postpones it. Its result is ignored.
"""

import struct
from hashlib import blake2b
from typing import NamedTuple

from shardkv.wire.kv.frames import ABANDON, NO_SESSION, TAG_SEQ, Section

DIGEST_BYTES = 8  # Only a caller's own requests are compared, so this guards against mistakes, not attacks.
TAG = struct.Struct(f"<16sQQ{DIGEST_BYTES}s")
# So many consecutive numbers share a session entry, which each write stores again. That keeps the entry small
# even if the caller acknowledges nothing. All replicas must use the same value.
NUMBERS_PER_ENTRY = 256


class RequestTag(NamedTuple):
    """An identity, and the digest of the request that has it."""

    scope: bytes  # It stands for the caller's session, or for its idempotency key.
    seq: int
    acked_below: int
    digest: bytes

    @classmethod
    def of(cls, scope: bytes, seq: int, acked_below: int, request: bytes) -> RequestTag:
        """The tag of a serialized request. `scope` may have any length."""
        short_scope = blake2b(scope, digest_size=len(NO_SESSION)).digest()
        return cls(short_scope, seq, acked_below, blake2b(request, digest_size=DIGEST_BYTES).digest())

    @property
    def session(self) -> bytes:
        """The session whose entry has the digest in place of a reply. It is never a caller's own."""
        name = self.scope + (self.seq // NUMBERS_PER_ENTRY).to_bytes(8)
        return blake2b(name, digest_size=len(NO_SESSION), person=b"shardkv tags").digest()

    def pack(self) -> bytes:
        return TAG.pack(*self)


def is_tag(kind: int, value: bytes) -> bool:
    """Whether an operation has the form of a tag. Any other `ABANDON` has no value."""
    return kind == ABANDON and len(value) == TAG.size


def pop_tag(section: Section) -> RequestTag | None:
    """Remove the tag from the end of a section of writes, and return it, if there is one."""
    if (
        section.seqs[-1] != TAG_SEQ
        or len(section.seqs) == 1
        or not is_tag(section.kinds[-1], section.values[-1])
    ):
        return None
    section.kinds = section.kinds[:-1]
    section.seqs.pop()
    section.size -= len(section.keys.pop()) + TAG.size
    return RequestTag(*TAG.unpack(section.values.pop()))
