"""The command reference lists every `kind` that a command's JSON error can have, with its exit status."""

import ast
import errno
import gzip
import importlib
import json
import pkgutil

import pytest
from click.testing import CliRunner

import shardkv
import shardkv_addons
import shardkv_ops
from docs.reference.error_kinds import ERROR_KINDS
from shardkv.client.errors import Overloaded, SessionExpired
from shardkv.raft.disk import Unreadable
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.util.error_kind import ErrorWithKind
from shardkv_addons.backup.manifest import Damaged
from shardkv_ops.admin.errors import BUILTIN_KINDS, DEFAULT_KINDS, REJECTED, explain_error, kind_of
from shardkv_ops.cli.main import main
from tests.check.sources import ROOT

# The functions that take a kind, each with its position.
KIND_ARGUMENTS = {"Failed": 2, "report_failure": 2, "CannotServe": 0}


def classes_with_kinds():
    parts = (shardkv, shardkv_ops, shardkv_addons)
    for found in (each for part in parts for each in pkgutil.walk_packages(part.__path__, f"{part.__name__}.")):
        if found.name.split(".")[1] not in ("celery", "otel"):  # No command uses these packages.
            for each in vars(importlib.import_module(found.name)).values():
                if isinstance(each, type) and issubclass(each, ErrorWithKind) and "kind" in vars(each):
                    yield each


def literal_kinds(source):
    """Yield the kinds that a file spells out in a call of `KIND_ARGUMENTS`, or in an error document."""
    nodes = list(ast.walk(ast.parse(source)))
    variables = {ast.unparse(node.targets[0]): node.value for node in nodes if isinstance(node, ast.Assign)}
    for node in nodes:
        kind = None
        if isinstance(node, ast.Call) and (name := ast.unparse(node.func).split(".")[-1]) in KIND_ARGUMENTS:
            given = dict(enumerate(node.args)) | {each.arg: each.value for each in node.keywords}
            kind = given.get(KIND_ARGUMENTS[name], given.get("kind"))
        elif isinstance(node, ast.Dict):
            given = dict(zip((getattr(key, "value", None) for key in node.keys), node.values, strict=True))
            kind = given.get("kind") if "message" in given else None
        kind = variables.get(kind.id) if isinstance(kind, ast.Name) else kind
        assert kind is None or "__name__" not in ast.unparse(kind), "a kind must not be the name of a class"
        choices = [kind.body, kind.orelse] if isinstance(kind, ast.IfExp) else [kind]
        yield from (choice.value for choice in choices if isinstance(choice, ast.Constant))


@pytest.mark.costly
def test_the_table_has_exactly_the_kinds_in_the_code():
    named = {*DEFAULT_KINDS.values(), *BUILTIN_KINDS.values(), *RejectionCode}
    for cls in set(classes_with_kinds()):
        named.add(cls.kind)
        error = cls.__new__(cls, "text")  # The constructors have different parameters.
        _, status = explain_error(error) or ("", REJECTED)  # `serve` and `node` report the others.
        assert status in ERROR_KINDS[cls.kind][0], cls
    for source in (path.read_text() for path in ROOT.glob("shardkv*/**/*.py")):
        if any(text in source for text in ('"message":', *(f"{name}(" for name in KIND_ARGUMENTS))):
            named.update(literal_kinds(source))
    assert named == set(ERROR_KINDS)
    assert list(ERROR_KINDS) == sorted(ERROR_KINDS, key=str.lower)


def test_a_kind_does_not_depend_on_the_name_of_its_class():
    class Renamed(Damaged, kind="Missing"):
        pass

    class Internal(Renamed):
        pass

    assert [kind_of(cls("text")) for cls in (Damaged, Renamed, Internal)] == ["Damaged", "Missing", "Missing"]
    unreadable = Unreadable(OSError(errno.EIO, "text"), "file", 0)
    errors = OSError(errno.ENOENT, "absent"), gzip.BadGzipFile(), unreadable
    assert list(map(kind_of, errors)) == ["FileNotFoundError", "OSError", "Unreadable"]


@pytest.mark.parametrize(
    "error",
    [
        AdminRefused("SessionExpired", "text"),
        SessionExpired("text"),
        ControllerUnavailable("text"),
        Overloaded("text"),
        Damaged("text"),
        OSError(errno.ENOSPC, "full"),
        OSError(errno.ENOENT, "absent", "file"),
        UnicodeEncodeError("utf-8", "text", 0, 1, "reason"),
        MemoryError(),
        KeyboardInterrupt(),
        ZeroDivisionError(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_command_prints_a_listed_kind_and_status(monkeypatch, error):
    def fail(*arguments):
        raise error

    monkeypatch.delenv("SHARDKV_TRACEBACK", raising=False)
    monkeypatch.setattr("shardkv_ops.cli.data.history.with_session", fail)
    result = CliRunner().invoke(main, ["admin", "retain", "-o", "json"])
    printed = json.loads(result.stdout)["error"]
    assert printed["status"] == result.exit_code and result.exit_code in ERROR_KINDS[printed["kind"]][0]
