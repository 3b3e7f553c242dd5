"""Which writes a group accepts while its disks are nearly full (LOW). This module is pure.

The group must stop growing, but its users must be able to free space. So it accepts the operations that store
no value, and the transactions that consist of such writes. Each participant of a cross-group transaction is
judged alone, and may have no writes at all. An overwrite is rejected even if the new value is shorter, because
the old one stays on the disk until a compaction.

The one exception lets the workers of a queue keep and release the jobs that they have. That rewrites a job's
claim or stamp (`client/queues/keys.py`), which has a few bytes. But no job can be taken: its worker might run
it and then fail to store its result or to retry it, and such failures would use up the attempts of every job.
"""

import re

from shardkv.wire.kv.frames import NO_GROWTH_KINDS, PUT, TRANSACTIONS, MalformedFrame
from shardkv.wire.kv.transactions import PREPARES, packed_body_of, unpack, without_ttl
from shardkv.wire.kv.versions import is_conditional_delete

# The keys of claims and stamps. Their form decides, because a job's payload may belong to another participant.
CLAIM = re.compile(rb"/jobs/[0-9a-f]{36}/c\Z")
STAMP = re.compile(rb"/jobs/[0-9a-f]{36}/n\Z")
MAX_STAMP_BYTES = 26  # A stamp has up to 9 digits, a space and a token of 16 digits. A claim is empty.


def is_accepted_on_low_space(kind: int, value: bytes) -> bool:
    if kind not in TRANSACTIONS and kind not in PREPARES:
        return kind in NO_GROWTH_KINDS or is_conditional_delete(kind, value)
    try:
        body = unpack(packed_body_of(kind, value))
    except MalformedFrame:
        return False
    expected_keys = {key for key, _ in body.expected}
    return all(_is_accepted_in_transaction(*write, expected_keys) for write in body.writes)


def _is_accepted_in_transaction(kind: int, key: bytes, argument: bytes, expected_keys: set[bytes]) -> bool:
    if kind in NO_GROWTH_KINDS:
        return True
    kind, value = without_ttl(kind, argument)
    if kind != PUT or len(value) > MAX_STAMP_BYTES:
        return False
    if CLAIM.search(key):
        return key not in expected_keys  # Taking a job expects its claim to be absent. A renewal does not.
    return STAMP.search(key) is not None
