"""Maps errors to messages and exit statuses.

0 success    1 rejected or failed    2 wrong usage    3 unreachable or timed out    130 interrupted
"""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from shardkv.wire.security.tls_contexts import BadCertificate
from shardkv.wire.upgrades import with_upgrade_hint
from shardkv.wire.util.os_errors import describe_os_error
from shardkv_ops.process.secret_file import BadSecretFile

REJECTED, USAGE, UNREACHABLE, INTERRUPTED = 1, 2, 3, 130
# The default error kind for each exit status. Scripts read it in JSON output.
DEFAULT_KINDS = {REJECTED: "Refused", UNREACHABLE: "Unreachable"}
# The kinds of Python's own errors. A subclass that is not listed has the kind of its parent.
BUILTIN_KINDS: dict[type, str] = {
    BlockingIOError: "BlockingIOError",
    ChildProcessError: "ChildProcessError",
    ConnectionAbortedError: "ConnectionAbortedError",
    ConnectionRefusedError: "ConnectionRefusedError",
    ConnectionResetError: "ConnectionResetError",
    FileExistsError: "FileExistsError",
    FileNotFoundError: "FileNotFoundError",
    InterruptedError: "InterruptedError",
    IsADirectoryError: "IsADirectoryError",
    MemoryError: "MemoryError",
    NotADirectoryError: "NotADirectoryError",
    OSError: "OSError",
    PermissionError: "PermissionError",
    ProcessLookupError: "ProcessLookupError",
    TimeoutError: "TimeoutError",
    UnicodeEncodeError: "UnicodeEncodeError",
}
# These errors come from a full, read-only or failing disk, not from a bug.
DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO)
MAX_ARGUMENT_CHARACTERS = 200  # Error messages truncate an argument to this many characters.


class Failed(Exception):
    """An operation failed. It carries a message for people, an exit status, and a `kind` for programs."""

    def __init__(self, message: str, status: int = REJECTED, kind: str = "") -> None:
        super().__init__(message)
        self.status, self.kind = status, kind or DEFAULT_KINDS[status]

    @staticmethod
    def of(error: Exception, before: str = "", after: str = "") -> Failed:
        """Report an expected error as a command would, with more text `before` and `after` its message."""
        text, status = explain_error(error) or (str(error), getattr(error, "status", REJECTED))
        return Failed(f"{before}{text}{after}", status, kind_of(error))


@contextmanager
def convert_errors(
    source: type[Exception], target: Callable[[str], Exception], prefix: str = ""
) -> Iterator[None]:
    """Replace an exception of type `source` by a `target` with the same message, after `prefix`."""
    try:
        yield
    except source as error:
        raise target(f"{prefix}{error}") from None


def kind_of(error: Exception) -> str:
    """The `error.kind` of an expected error. A rejected certificate has the same one as after a timeout."""
    from shardkv.client.errors import PermissionDenied, reason_of
    from shardkv.wire.calls import Reason

    if isinstance(error, PermissionDenied) and reason_of(error) is Reason.CERTIFICATE_REJECTED:
        return "Unavailable"
    builtin = (BUILTIN_KINDS[parent] for parent in type(error).__mro__ if parent in BUILTIN_KINDS)
    return getattr(error, "kind", "") or next(builtin, DEFAULT_KINDS[REJECTED])


def explain_error(error: Exception, is_local: bool = False) -> tuple[str, int] | None:
    """Return the message and the exit status for an expected error, or None for any other, such as a bug.

    `is_local` means that the cluster is on this machine. Only then can `shardkv up` start it.
    """
    if isinstance(error, Failed):
        return None  # It explains itself.
    # These imports are deferred, so that most commands do not pay for them.
    from shardkv.client.errors import (
        Busy,
        DeadlineExceeded,
        LockTimeout,
        PartlyDeleted,
        PermissionDenied,
        ShardKVError,
        Unavailable,
        reason_of,
    )
    from shardkv.shardctrler.client import AccessDenied, AdminRefused, BadQuery, ControllerUnavailable
    from shardkv.wire.calls import Reason
    from shardkv_ops.errors import ExplainedError
    from shardkv_ops.local.errors import Interrupted

    match error:
        case ControllerUnavailable(has_replied=True):
            return (
                f"{error}. `shardkv status` shows the controllers' problems, such as a missing majority",
                UNREACHABLE,
            )
        case ControllerUnavailable(reason=Reason.CERTIFICATE_REJECTED):
            return str(error), UNREACHABLE
        case ControllerUnavailable(reason=Reason.LOOKUP_FAILED):
            advice = "Check this machine's name servers, or correct --controllers"
            return f"{error}. {advice}. If they are only slow, raise --timeout", UNREACHABLE
        case ControllerUnavailable():
            how = "(`shardkv up --detach` on this machine)" if is_local else "or their nodes"
            return f"{error}. Start the controllers {how}, or correct --controllers", UNREACHABLE
        case PartlyDeleted():
            return f"{error}. Repeat the command to delete the rest", UNREACHABLE
        case Busy():
            return f"Busy: {error}", REJECTED
        case LockTimeout():
            return str(error), REJECTED
        case Unavailable() | DeadlineExceeded() if (
            not is_local or reason_of(error) is Reason.CERTIFICATE_REJECTED
        ):
            return f"{error}. `shardkv status` shows which processes reply", UNREACHABLE
        case Unavailable() | DeadlineExceeded():
            return (
                f"{error}. `shardkv status` shows which processes reply, and `shardkv up` starts a cluster "
                "on this machine",
                UNREACHABLE,
            )
        case PermissionDenied() if reason_of(error) is Reason.CERTIFICATE_REJECTED:
            return str(error), UNREACHABLE
        case AccessDenied():
            return f"PermissionDenied: {error}", REJECTED
        case AdminRefused():
            return with_upgrade_hint(f"refused ({error.kind}): {error}"), REJECTED
        case Interrupted():
            return str(error), INTERRUPTED
        case ExplainedError():
            return with_upgrade_hint(str(error)), REJECTED
        case BadQuery() | ShardKVError() | BadCertificate() | BadSecretFile():
            return with_upgrade_hint(f"{error.kind}: {error}"), REJECTED
        case BrokenPipeError():
            return None  # The reader of the output has exited, and click ends the command silently.
        case FileNotFoundError(filename=None) if _is_working_directory_deleted():
            return "the working directory has been deleted: change to another one with `cd`", REJECTED
        case OSError() if error.filename is not None or error.errno in (errno.EMFILE, errno.ENFILE):
            return describe_os_error(error), REJECTED
        case OSError() if error.errno in DISK_ERRNOS:
            return f"the output cannot be written or read: {describe_os_error(error)}", REJECTED
        case UnicodeEncodeError():  # Only command-line arguments can contain text that is not UTF-8.
            return f"{error.object[:MAX_ARGUMENT_CHARACTERS]!r} is not UTF-8", USAGE
        case MemoryError():
            return (
                "out of memory: give this command more, or let it do less at a time (`--limit`, a smaller "
                "range)",
                REJECTED,
            )
    return None


def _is_working_directory_deleted() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return True
    return False
