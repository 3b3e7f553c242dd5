"""The options of the broker, which users set in `broker_transport_options`, and its fixed tuning values."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from celery.exceptions import ImproperlyConfigured

DAY = 86_400
MAX_TTL_SECONDS = 10 * 365 * DAY  # The longest TTL that a key can have.
MAX_ATTEMPTS = 1_000_000  # The highest value that a queue accepts.
# kombu itself reads these options, which control how it retries a connection. It also copies the retry
# policy of each publication into them.
KOMBU_OPTIONS = frozenset(
    {
        "callback",
        "connect_retries_timeout",
        "errback",
        "interval_max",
        "interval_start",
        "interval_step",
        "max_retries",
        "on_revive",
        "retry_errors",
    }
)
# The advice for options that an application may bring along from Redis.
ADVICE = {
    "global_keyprefix": "add ?prefix=PREFIX to the URL instead",
    "prefix": "add ?prefix=PREFIX to the URL instead",
    "visibility_timeout": "remove it, because a task stays with a live worker for any duration",
}


@dataclass(frozen=True, slots=True)
class BrokerOptions:
    """The contents of `broker_transport_options`."""

    # The tasks of a dead worker return to their queue after about this many seconds.
    claim_ttl: float = 15
    # A task fails once this many attempts have ended without an acknowledgement (`attempts.py`).
    max_attempts: int = 5
    # A revocation is stored until this many seconds after its task is due.
    revocation_ttl: float = 7 * DAY
    # The same name as in Celery's setting `event_exchange`, which a transport cannot read.
    event_exchange: str = "celeryev"

    def __post_init__(self) -> None:
        _check_number("claim_ttl", self.claim_ttl, (int, float), 2, 3600)
        _check_number("max_attempts", self.max_attempts, (int,), 1, MAX_ATTEMPTS)
        _check_number("revocation_ttl", self.revocation_ttl, (int, float), 1, 365 * DAY)
        if not isinstance(self.event_exchange, str) or not self.event_exchange:
            raise _bad_value("event_exchange", self.event_exchange, "the name of an exchange")


@dataclass(frozen=True, slots=True)
class Tuning:
    """The values that no setting changes."""

    # The pause after a failed request. The clerk has already retried that request until its timeout.
    retry_seconds: float = 1.0
    # The pause between two batches of acknowledgements or events. A commit costs as much CPU as several
    # whole tasks cost the worker. A task that waits for its acknowledgement shortens the pause.
    batch_pause_seconds: float = 0.025
    # The most tasks that one transaction claims.
    max_batch: int = 64
    # The most tasks that one transaction starts, and the most ended ones whose records it deletes. A start has
    # five keys and an end has two, and a transaction with up to 256 keys needs no two-phase commit.
    max_start_batch: int = 32
    # Nor does one with up to 1 MiB. Only a single payload may exceed this size.
    max_start_bytes: int = 512 << 10
    # A worker that keeps starting tasks deletes the ended records of its other queues this often.
    sweep_seconds: float = 0.5
    # A worker's running tasks are buried once its heartbeat has been missing for this long. When a partition
    # heals, the workers thus have time to reconnect before the first of them takes the others for dead.
    reconnect_seconds: float = 10.0
    # While a worker has a backlog, it claims further tasks only this often, or in full batches.
    gather_seconds: float = 0.5
    # Once an empty queue has tasks, a worker claims only those that it can start, for this long. Meanwhile the
    # idle workers wake one after the other, and a dead one among them delays the others by up to a second.
    share_seconds: float = 1.0
    # A message may kill its worker before its task starts, for example while it is decoded. So a task is also
    # buried after this many deliveries beyond `max_attempts`, even if it has never started.
    spare_deliveries: int = 100
    # The count of a task's attempts expires after this time, in case its job was purged.
    attempts_ttl_seconds: float = 30 * DAY
    # The most messages of one kind that wait in a process's memory, unless a prefetch limit says otherwise.
    max_buffered: int = 10_000
    # A subscriber that is disconnected for longer than this misses commands and events.
    broadcast_ttl_seconds: float = 60
    # A caller of `rpc://` goes on claiming results for this long after a wait, because another often follows.
    reply_linger_seconds: float = 1.0
    # A temporary queue without `expires` keeps its bindings for at least this long after its last use.
    temporary_queue_seconds: float = 3600
    # The interval at which a connection checks whether the bindings of its temporary queues need a renewal.
    binding_check_seconds: float = 0.5
    # An unfinished chord is forgotten after this time, unless `result_chord_expires` sets a longer one.
    chord_ttl_seconds: float = 30 * DAY
    # A finished chord ignores redelivered members for this long. Later, their records merely expire.
    finished_chord_ttl_seconds: float = 3600


TUNING = Tuning()


def broker_options(given: Mapping[str, Any]) -> BrokerOptions:
    """Parse `broker_transport_options`. Raises ImproperlyConfigured."""
    names = [field.name for field in fields(BrokerOptions)]
    own = {name: value for name, value in given.items() if name not in KOMBU_OPTIONS}
    unknown = [name for name in own if name not in names]
    _reject_unknown(unknown, "broker_transport_options", f"its options are {', '.join(names)}")
    return BrokerOptions(**own)


def reject_backend_options(given: Mapping[str, Any]) -> None:
    """Raise ImproperlyConfigured unless `result_backend_transport_options` is empty."""
    _reject_unknown(list(given), "result_backend_transport_options", "remove it")


def _reject_unknown(unknown: list[str], setting: str, default_advice: str) -> None:
    """Name all of them at once, because an application that comes from Redis often has several."""
    if not unknown:
        return
    first, *others = unknown
    text = f"shardkv has no option {first!r} in {setting}: {ADVICE.get(first, default_advice)}"
    if others:
        text += f". It does not have {', '.join(map(repr, others))} either"
    raise ImproperlyConfigured(text)


def _check_number(name: str, value: Any, types: tuple[type, ...], low: int, high: int) -> None:
    if type(value) not in types or not low <= value <= high:
        kind = "a number of seconds" if float in types else "an integer"
        raise _bad_value(name, value, f"{kind} from {low} to {high}")


def _bad_value(name: str, value: object, expected: str) -> ImproperlyConfigured:
    return ImproperlyConfigured(f"{name} in broker_transport_options must be {expected}, not {value!r}")
