"""Which writes a group accepts while its disks are nearly full (LOW). This module is pure.

The group must stop growing, but its users must be able to free space. So it accepts the operations that store
no value, and the transactions that consist of such writes. Each participant of a cross-group transaction is
judged alone, and may have no writes at all. An overwrite is rejected even if the new value is shorter, because
the old one stays on the disk until a compaction.

The one exception is the bookkeeping of work queues, whose backlog shrinks only if workers can claim jobs. A
claim and a stamp (`client/queues/keys.py`) have a few bytes, and are deleted with their job. No job can be
added meanwhile, so they amount to at most two small keys for each job that is already stored.
"""

from __future__ import annotations

import re

from shardkv.wire.kv.frames import NO_GROWTH_KINDS, PUT, TRANSACTIONS, MalformedFrame
from shardkv.wire.kv.transactions import PREPARES, packed_body_of, unpack, without_ttl
from shardkv.wire.kv.versions import is_conditional_delete

# The key of a claim or a stamp. Its form decides, because the job's payload may belong to another participant.
CLAIM_OR_STAMP = re.compile(rb"/jobs/[0-9a-f]{36}/[cn]\Z")
MAX_STAMP_BYTES = 26  # A stamp has up to 9 digits, a space and a token of 16 digits. A claim is empty.


def is_accepted_on_low_space(kind: int, value: bytes) -> bool:
    if kind not in TRANSACTIONS and kind not in PREPARES:
        return kind in NO_GROWTH_KINDS or is_conditional_delete(kind, value)
    try:
        writes = unpack(packed_body_of(kind, value)).writes
    except MalformedFrame:
        return False
    return all(_is_accepted_in_transaction(*write) for write in writes)


def _is_accepted_in_transaction(kind: int, key: bytes, argument: bytes) -> bool:
    if kind in NO_GROWTH_KINDS:
        return True
    kind, value = without_ttl(kind, argument)
    return kind == PUT and len(value) <= MAX_STAMP_BYTES and CLAIM_OR_STAMP.search(key) is not None
