"""Per-user sessions.

Each user has a separate namespace of sessions, so that no user can write in another user's session.

A session id is not secret: it is visible in every frame. If the id were enough, another user could use a
sequence number first, or raise `acked_below`, and the owner's write would be acknowledged but never executed.
So the log and the session entries hold a digest of the client's session id and the user's name instead. The
leader computes it before it proposes the frame; all other code is unaware of it.

A user has the same name with any token or certificate, and also while access control is off. So a retry is
deduplicated even if access control is switched on or off meanwhile. For a caller without an authenticated
name (no access control and no TLS, or the operator), the session id stays as it is.
"""

from functools import lru_cache
from hashlib import blake2b

from shardkv.wire.kv.frames import (
    FIRST_VERSION,
    FRAME,
    MAGIC,
    NO_SESSION,
    SECTION,
    SESSION_OFFSET,
    VERSION,
    WRITE,
    WRITE_BYTES,
)

SESSION_BYTES = len(NO_SESSION)
# The number of cached digests. A clerk has one session for each shard that it writes to.
SESSION_CACHE_SIZE = 16_384


@lru_cache(SESSION_CACHE_SIZE)
def user_session(session: bytes, user: str) -> bytes:
    """The session id under which a user's session appears in the log. `NO_SESSION` stays as it is."""
    if session == NO_SESSION or not user:
        return session
    return blake2b(session + user.encode(), digest_size=SESSION_BYTES, person=b"shardkv session").digest()


def with_user_sessions(frame: bytes, user: str) -> bytes:  # Hot path: runs per frame and section.
    """Replace the session ids in a write frame by the user's. A malformed frame stays, to be rejected later."""
    if not user or len(frame) < FRAME.size + SECTION.size:
        return frame
    magic, version, kind, sections = FRAME.unpack_from(frame)[:4]
    if magic != MAGIC or not FIRST_VERSION <= version <= VERSION or kind != WRITE:
        return frame
    if sections == 1:  # A lone caller sends such a frame.
        start = FRAME.size + SESSION_OFFSET
        end = start + SESSION_BYTES
        return b"".join((frame[:start], user_session(frame[start:end], user), frame[end:]))
    view, copied, offset = memoryview(frame), 0, FRAME.size
    pieces: list[bytes | memoryview] = []
    for _ in range(sections):
        if offset + SECTION.size > len(frame):
            return frame
        _, session, _, count, blob_bytes = SECTION.unpack_from(frame, offset)
        start = offset + SESSION_OFFSET
        pieces += (view[copied:start], user_session(session, user))
        copied = start + SESSION_BYTES
        offset += SECTION.size + count * WRITE_BYTES + blob_bytes
    return b"".join((*pieces, view[copied:]))
