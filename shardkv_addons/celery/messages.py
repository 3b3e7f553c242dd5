"""kombu's envelope of a message, and the few fields of Celery's protocol that the broker reads from it."""

import time
from datetime import datetime, timedelta, timezone
from typing import Any

from kombu.utils import json

from shardkv_addons.celery.options import DAY

# A dict with the keys "body", "headers", "properties", "content-type" and "content-encoding".
Envelope = dict[str, Any]

EARLIEST_ZONE = timezone(timedelta(hours=14))
# With the longest `revocation_ttl`, this makes the longest TTL that a key can have.
MAX_DELAY_SECONDS = 9 * 365 * DAY


def encode(envelope: Envelope) -> bytes:
    return json.dumps(envelope).encode()


def decode(payload: bytes) -> Envelope | None:
    """Return the envelope, or None if the payload is not one: any user of the prefix may have written it."""
    try:
        envelope = json.loads(payload)
        parts = envelope["headers"], envelope["properties"]["delivery_info"]
    except ValueError, LookupError, TypeError, RecursionError:
        return None
    return envelope if all(isinstance(part, dict) for part in parts) else None


def task_id(envelope: Envelope) -> str | None:
    """Return the id of the task, or None for another kind of message."""
    # Version 1 of Celery's protocol has no headers, but repeats the id in this property.
    found = envelope["headers"].get("id") or envelope["properties"].get("correlation_id")
    return str(found) if found else None


def is_reply(envelope: Envelope) -> bool:
    """Whether this is a reply, as from the backend `rpc://`. Celery gives each task a `reply_to`."""
    if "task" in envelope["headers"]:  # Other producers may omit `reply_to`.
        return False
    properties = envelope["properties"]
    return "correlation_id" in properties and "reply_to" not in properties


def describe(envelope: Envelope) -> str:
    """Name the message for an error."""
    name = envelope["headers"].get("task")
    return f"the message of task {name}[{task_id(envelope)}]" if name else "the message"


def seconds_until_eta(envelope: Envelope) -> float:
    """Return how long the task can wait in the cluster. The worker waits for whatever remains of its ETA."""
    try:
        eta = datetime.fromisoformat(envelope["headers"].get("eta"))
    except TypeError, ValueError:  # The task has no ETA, or one that the worker will reject.
        return 0.0
    if eta.tzinfo is None:
        # Only the worker knows which zone is meant. In no zone does that time come sooner than in this one.
        # So a worker may claim the task up to 26 hours early, but still starts it on time.
        eta = eta.replace(tzinfo=EARLIEST_ZONE)
    return min(max(eta.timestamp() - time.time(), 0.0), MAX_DELAY_SECONDS)
