"""Encodes replies in RESP2 or RESP3, and maps the cluster's errors to Redis errors.

Clients act on the first word of an error. They treat some of Redis's own words as a lost connection and send
everything again (LOADING), or wait and retry (TRYAGAIN, CLUSTERDOWN, READONLY). The proxy has already waited,
so it never sends these.
"""

from dataclasses import dataclass

from shardkv import (
    Busy,
    ClusterReplaced,
    CounterOverflow,
    DeadlineExceeded,
    NotANumber,
    OutcomeUnknown,
    OutOfSpace,
    PermissionDenied,
    ShardKVError,
    TransactionConflict,
    TransactionTooLarge,
    Unavailable,
    ValueTooLarge,
)
from shardkv.wire.util.text import format_mib


@dataclass(frozen=True, slots=True)
class SimpleString:
    """A RESP simple string: a status such as OK, as opposed to a value."""

    text: bytes


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """A RESP error. The text begins with its kind, in capitals."""

    text: str


@dataclass(frozen=True, slots=True)
class Encoded:
    """A reply that is already encoded."""

    data: bytes


class CommandError(Exception):
    """The proxy rejects the command with this error text. It has changed nothing in the cluster."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.reply = ErrorReply(text)


Reply = None | int | bytes | SimpleString | ErrorReply | Encoded | list["Reply"] | dict[bytes, "Reply"]

OK, QUEUED, PONG = SimpleString(b"OK"), SimpleString(b"QUEUED"), SimpleString(b"PONG")
NULLS = {2: b"$-1\r\n", 3: b"_\r\n"}
NULL_ARRAYS = {2: Encoded(b"*-1\r\n"), 3: Encoded(NULLS[3])}
SYNTAX_ERROR = "ERR syntax error"
MAX_REPLY_BYTES = 64 << 20
REPLY_TOO_LARGE = f"ERR the command reads more than {format_mib(MAX_REPLY_BYTES)}: request fewer keys at a time"


def encode(reply: Reply, version: int) -> bytes:  # Hot path: runs per command.
    if type(reply) is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if reply is OK:
        return b"+OK\r\n"
    match reply:
        case None:
            return NULLS[version]
        case int():
            return b":%d\r\n" % reply
        case bytes():
            return b"$%d\r\n%b\r\n" % (len(reply), reply)
        case SimpleString(text):
            return b"+%b\r\n" % text
        case Encoded(data):
            return data
        case ErrorReply(text):
            return b"-%b\r\n" % " ".join(text.split()).encode()
        case list():
            return b"*%d\r\n%b" % (len(reply), b"".join([encode(item, version) for item in reply]))
        case dict():
            pairs = [encode(item, version) for pair in reply.items() for item in pair]
            head = b"%%%d\r\n" % len(reply) if version == 3 else b"*%d\r\n" % len(pairs)
            return head + b"".join(pairs)


def verbatim(text: bytes, version: int) -> Reply:
    """Text for people, as a verbatim string in RESP3 and a bulk string in RESP2."""
    return text if version == 2 else Encoded(b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text))


def error_reply(error: ShardKVError, has_login: bool) -> ErrorReply:
    """The Redis error for an error of the cluster. The first matching class applies."""
    match error:
        case OutcomeUnknown():
            return ErrorReply(f"UNKNOWN the write may have been done: {error}")
        case Busy() | ClusterReplaced() | DeadlineExceeded() | Unavailable() | TransactionConflict():
            return ErrorReply(f"UNAVAILABLE nothing was done: {error}")
        case PermissionDenied():
            return ErrorReply(f"NOPERM {error}" if has_login else "NOAUTH Authentication required.")
        case OutOfSpace():
            return ErrorReply(f"OOM {error}")
        case NotANumber():
            return ErrorReply("ERR value is not an integer or out of range")
        case CounterOverflow():
            return ErrorReply("ERR increment or decrement would overflow")
        case ValueTooLarge():
            return ErrorReply(f"ERR string exceeds maximum allowed size: {error}")
        case TransactionTooLarge():
            return ErrorReply(f"ERR {error}: use pipeline(transaction=False)")
        case _:
            return ErrorReply(f"ERR {error}")
