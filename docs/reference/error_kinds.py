"""Finds every `kind` that a command's JSON error can have, for the command reference.

A kind is the class name of an error that `explain_error` expects, the code of a rejection by the controllers,
or a literal in an error document or in a call of `KIND_ARGUMENTS`. If this module meets a kind that it cannot
describe, or code that computes a kind in a new way, it raises ValueError.
"""

from __future__ import annotations

import ast
import errno
import importlib
import pkgutil
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import shardkv
from shardkv.admin import errors
from shardkv.admin.errors import DEFAULT_KINDS, REJECTED, explain_error
from shardkv.cli.commands.lock import NOT_FOUND, NOT_RUNNABLE
from shardkv.process.directory.identity import CannotStart
from shardkv.raft.errors import StorageError
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.rpc.acceptor import TooFewDescriptors

# The functions that take a kind, each with the positions of the kind and of the exit status.
KIND_ARGUMENTS = {"Failed": (2, 1), "report_failure": (2, 1), "CannotServe": (0, None)}
# The arguments that compute a kind, by file. `find_kinds` covers all their values.
COMPUTED_KINDS = {
    "admin/load_dump.py": {"error.kind", "type(error).__name__"},
    "admin/map_changes.py": {"rejection.kind"},
    "cli/commands/lock.py": {"type(error).__name__"},
    "cli/commands/node.py": {"CannotStart.__name__", "type(error).__name__"},
    "cli/commands/serve.py": {"error.kind"},
    "cli/common.py": {"kind_of(error)"},
    "cli/main.py": {"error.kind", "type(error).__name__"},
    "cli/map_rebuild.py": {"reply.get('kind', '')"},
    "process/serving/run.py": {"type(error).__name__"},
}
# `serve` and `node` report these errors and their subclasses by name, without `explain_error`.
SERVER_ERRORS = (CannotStart, StorageError, TooFewDescriptors)
# The first class is reported by its code, and the second as CannotStart. `backup create` catches the others.
NEVER_NAMED = {"AdminRefused", "LoginRejected", "SourceDiffers", "_ConfigChanged"}
NEVER_NAMED |= {"MapChangeRefused", "MapChangeUnfinished"}  # Only `ShardAdmin` raises these.

RARE_FILE_ERROR = "A file operation failed with this Python error, as can happen on a network file system."
# A class that is not listed here is described by the first sentence of its docstring.
MEANINGS = {
    # These kinds are literals.
    "Bug": "The command met an unexpected error, which you should report with `SHARDKV_TRACEBACK=1`.",
    "ChangesLost": "The servers no longer have all the changes that the command asked for.",
    "UndoConflict": "`undo --strict` wrote nothing, because it would skip a key that has changed since.",
    "Conflict": "`tx` did nothing, because a key did not have the expected value.",
    "Disk": "The replica has stopped, because it cannot read or write a file. The message gives the cause.",
    "Interrupted": "Ctrl-C or another signal interrupted the command.",
    "LeftOut": "`load` has finished, but it skipped some keys, or its source was incomplete.",
    "Memory": "The replica has stopped, because it ran out of memory.",
    "NoVerdict": "`verify` has found no violation, but could not check everything.",
    "NotEnforced": "A permission was taken away, but old credentials may still work, so repeat the command.",
    "PermissionDenied": "The login was rejected, or its role does not permit the operation.",
    "Python": "A server was started under `python -O`, which it does not allow.",
    "Refused": "The command failed for a reason that has no kind of its own. `lock` exits "
    "with 126 if it cannot run its program, and with 127 if it cannot find it.",
    "Undecided": "The transaction cannot be resolved yet, so its keys stay locked.",
    "Unreachable": "A process or a majority of a group did not reply, or a wait did not end in time.",
    "Usage": "The command line is wrong.",
    # These kinds are the codes of the controllers.
    "AlreadyThere": "The shard is already on the group to which it should move.",
    "AutoOff": "An automatic change of the map was rejected, because the balancer is not on.",
    "BadQuota": "The quota is invalid, for example because it has no limit or applies to an admin.",
    "BadRequest": "A server rejected the request as invalid or unsupported, and would reject a retry too.",
    "BadUser": "The user's name, role, prefixes or token are invalid.",
    "DifferentGroups": "The two shards cannot merge, because they are on different groups.",
    "DuplicateGroup": "The group has already joined, or two groups claim the same keys.",
    "InDoubt": "The controllers were recovered, and reject this change until the recovery is complete.",
    "KeyOutsideShard": "The key at which the shard should split is not inside that shard.",
    "LastGroup": "The groups cannot leave, because no group would be left to serve the shards.",
    "Moving": "The shard was not split or merged, because it was still moving when the timeout ended.",
    "NoAdmin": "The change would leave the cluster without an admin who can log in.",
    "NoNeighbour": "The shard has no right neighbour to merge with, or another one than the command names.",
    "OtherIncarnation": "Another group with different data has the same group number.",
    "Outdated": "The map or the nodes changed while the command ran, so repeat it.",
    "Pinned": "An automatic change of the map was rejected, because the shard is pinned.",
    "SessionExpired": "A retry came so late that its outcome is unknown. The status is 1 for an admin change, "
    "and 3 for a write.",
    "TooLarge": "The change of the map, or the list of revocations, would exceed its limit.",
    "TooManyQuotas": "The cluster already has the maximum number of quotas for prefixes.",
    "TooManyUsers": "The cluster already has the maximum number of users.",
    "UnknownGroup": "The map has no group with this number.",
    "UnknownNode": "The host or id does not identify exactly one node of the cluster.",
    "UnknownQuota": "The user or prefix has no quota.",
    "UnknownShard": "The map has no shard with this number.",
    "UnknownUser": "The cluster has no user with this name.",
    "Unsafe": "The request was rejected, because it could lose data or make it unavailable.",
    "UserExists": "The cluster already has a user with this name.",
    # These kinds are Python's own errors.
    "FileExistsError": "A file or directory that the command must create exists already.",
    "FileNotFoundError": "A file or directory does not exist.",
    "IsADirectoryError": "A path names a directory where the command needs a file.",
    "MemoryError": "The command ran out of memory.",
    "NotADirectoryError": "A path names a file where the command needs a directory.",
    "OSError": "A file or the output cannot be read or written, for example because the disk is full.",
    "PermissionError": "The operating system denied access to a file or directory.",
    "UnicodeEncodeError": "An argument that must be text is not valid UTF-8.",
    **dict.fromkeys(
        (
            *("BlockingIOError", "ChildProcessError", "ConnectionAbortedError", "ConnectionRefusedError"),
            *("ConnectionResetError", "InterruptedError", "ProcessLookupError", "TimeoutError"),
        ),
        RARE_FILE_ERROR,
    ),
    # The docstrings of these classes are written for programmers.
    "AccessDenied": "The controllers rejected the login, or its role does not permit the request.",
    "BackupError": "A backup, an archive or a restore failed for a reason without a kind of its own.",
    "CallLost": "A request for a replica's data or log got no reply.",
    "CannotStart": "The server or node cannot start, for example because of its options, ports or directory.",
    "ClerkClosed": "The command's client was closed while a call was in progress.",
    "ClusterError": "The local cluster of `shardkv up` cannot be started or stopped.",
    "Compacted": "The group has already deleted the log entries that a backup or the archiver needs.",
    "CorruptLog": "The replica cannot start, because its Raft log is corrupt.",
    "CorruptState": "A file of the replica's database or state is corrupt.",
    "Damaged": "A file of the backup or archive is corrupt.",
    "DeadlineExceeded": "The timeout passed, and the operation had no effect.",
    "ForeignArchive": "The backup location holds the backups or the archive of another cluster.",
    "LockLost": "A lock was lost while it was in use, so another holder may have done the same work.",
    "LockTimeout": "Others held the lock for the whole `--wait`. `--conflict-exit-code` changes the status.",
    "Missing": "A file of the backup or archive is missing.",
    "PartlyDeleted": "The command deleted only a part of the range, so repeat it.",
    "RunLost": "Another `restore` has taken over from this one.",
    "ShardKVError": "An operation on keys failed for a reason without a kind of its own.",
    "SourceLost": "The replica from which a backup or the archiver was reading is no longer available.",
    "Stale": "A watch may be out of date, because the servers have not confirmed it recently.",
    "StorageError": "The replica's disk or its contents cannot be used.",
    "TransactionConflict": "The transaction had no effect, because something that it read has changed.",
    "Unreadable": "The disk cannot read a part of a replica's file.",
    "WrongKey": "The backup's encryption key was not given or is wrong, or the backup is not encrypted.",
}


def error_kinds() -> list[tuple[str, list[int], str]]:
    """Return each kind with its exit statuses and its meaning, in alphabetical order."""
    statuses, summaries = defaultdict[str, set[int]](set), dict[str, str]()
    for kind, status, docstring in find_kinds():
        statuses[kind].add(status)
        summaries[kind] = summaries.get(kind) or re.split(r"(?<=\.) ", " ".join(docstring.split()))[0]
    meanings = summaries | MEANINGS
    if wrong := sorted(kind for kind, meaning in meanings.items() if not meaning or kind not in statuses):
        raise ValueError(f"add these to MEANINGS in docs/reference/error_kinds.py, or remove them: {wrong}")
    return [(kind, sorted(statuses[kind]), meanings[kind]) for kind in sorted(statuses, key=str.lower)]


def find_kinds() -> Iterator[tuple[str, int, str]]:
    """Yield a kind, an exit status and a docstring, which may be empty, for each origin of a kind."""
    yield from ((kind, status, "") for status, kind in DEFAULT_KINDS.items())
    yield from ((code.value, REJECTED, "") for code in RejectionCode)
    yield from (("Refused", status, "") for status in (NOT_RUNNABLE, NOT_FOUND))
    # Python chooses the subclass of an OSError by its errno.
    samples: list[Exception] = [OSError(number, "", "file") for number in errno.errorcode]
    samples += [MemoryError(), UnicodeEncodeError("utf-8", "", 0, 0, "")]
    for error in samples:
        if explained := explain_error(error):
            yield type(error).__name__, explained[1], ""
    top = Path(shardkv.__file__).parent
    for found in pkgutil.walk_packages([str(top)], "shardkv."):
        if found.name.startswith(("shardkv.celery", "shardkv.otel")):  # No command uses these packages.
            continue
        module = importlib.import_module(found.name)
        for each in vars(module).values():
            if isinstance(each, type) and issubclass(each, Exception) and each.__module__ == found.name:
                yield from ((each.__name__, status, each.__doc__ or "") for status in statuses_of(each))
        if module.__file__ is not None:
            source = Path(module.__file__).read_text(encoding="utf-8")
            name = found.name.removeprefix("shardkv.").replace(".", "/") + ".py"
            yield from ((kind, status, "") for kind, status in literal_kinds(name, source))


def statuses_of(cls: type[Exception]) -> list[int]:
    """The exit statuses with which a command reports an error of this class by its name."""
    if cls.__name__ in NEVER_NAMED:
        return []
    if issubclass(cls, SERVER_ERRORS):
        return [REJECTED]
    error = cls.__new__(cls, "text")  # The constructors have different parameters.
    if isinstance(error, OSError):
        error.errno = errno.EIO
    return [explained[1]] if (explained := explain_error(error)) else []


def literal_kinds(file: str, source: str) -> Iterator[tuple[str, int]]:
    """Yield the kinds that a file spells out, each with an exit status."""
    if not any(text in source for text in ('"message":', *(f"{name}(" for name in KIND_ARGUMENTS))):
        return
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Assign | ast.Call | ast.Dict)]
    variables = {name_of(node.targets[0]): node.value for node in nodes if isinstance(node, ast.Assign)}
    for kind, status in map(kind_and_status, nodes):
        kind = variables.get(kind.id, kind) if isinstance(kind, ast.Name) else kind
        for choice in [kind.body, kind.orelse] if isinstance(kind, ast.IfExp) else filter(None, [kind]):
            if isinstance(choice, ast.Constant):
                yield choice.value, getattr(errors, ast.unparse(status), REJECTED) if status else REJECTED
            elif ast.unparse(choice) not in COMPUTED_KINDS.get(file, ()):
                computed = ast.unparse(choice)
                raise ValueError(f"{file}: list the values of {computed} in docs/reference/error_kinds.py")


def kind_and_status(node: ast.AST) -> tuple[ast.expr | None, ast.expr | None]:
    """The expressions for both in a call of `KIND_ARGUMENTS`, or in an error document."""
    if isinstance(node, ast.Call) and (name := name_of(node.func)) in KIND_ARGUMENTS:
        given = dict(enumerate(node.args)) | {each.arg: each.value for each in node.keywords}
        kind_at, status_at = KIND_ARGUMENTS[name]
        return given.get(kind_at, given.get("kind")), given.get(status_at, given.get("status"))
    if isinstance(node, ast.Dict):
        given = {getattr(key, "value", None): value for key, value in zip(node.keys, node.values, strict=True)}
        if "message" in given:
            return given.get("kind"), given.get("status")
    return None, None


def name_of(node: ast.expr) -> str:
    return getattr(node, "id", "") or getattr(node, "attr", "")
