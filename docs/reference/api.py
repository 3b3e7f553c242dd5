"""The API reference, from the signatures and docstrings of the client, its tracing and the test fixtures."""

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, dataclass, fields
from functools import cache
from itertools import pairwise
from types import ModuleType

import shardkv
from shardkv import otel, testing
from shardkv.client.namespace import codecs
from shardkv.wire.util.error_kind import ErrorWithKind
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.processes import Process

from .markdown import WIDTH, code, enumerated, fenced, inline, link, paragraph, prose, table

# The blocking classes of each section. Each is followed by its async twin, if it has one.
SECTIONS = {
    "Clerks": ["ShardClerk", "Entry", "Limits"],
    "Batches": ["Batch"],
    "Transactions": ["Transaction", "Atomic", "Claim"],
    "Snapshots": ["Snapshot"],
    "Watches": ["Watch", "Change", "Reset", "Synced", "Mirror", "PastChange", "UndoResult", "UndoOutcome"],
    "Locks": ["Lock", "Holder"],
    "Queues": ["Queue", "Job", "BuriedJob", "QueueStats"],
    "Namespaces": [
        *("Namespace", "Codec", "TypedJson", "NamespaceBatch", "NamespaceTransaction"),
        *("NamespaceAtomic", "NamespaceSnapshot"),
    ],
    "Administration": [
        "ShardAdmin",
        "ShardMap",
        "ShardInfo",
        "MapChange",
        "ShardMove",
        "ClusterStatus",
        "MoveStatus",
    ],
    "Login and TLS": ["Login", "Operator", "Tls"],
}
# Applications create these classes themselves. They get all others from a clerk.
CONSTRUCTED = {"ShardClerk", "ShardAdmin", "Limits", "Login", "Operator", "Tls", "ThrowawayCluster"}
# These members have public names, but exist for other parts of shardkv or for Python's protocols.
INTERNAL = {
    "Transaction": {"saw_one_moment"},
    "Claim": {"session", "seq", "key", "issued_ms", "spans", "user"},
    "Watch": {"send", "throw", "asend", "athrow"},
    "Lock": {"pair"},
    "Operator": {"newest_secret"},
    "ShardKVInstrumentor": {"instrumentation_dependencies"},
    "Tls": {"browsers", "certificate_hash", "check_signed", "client", "expires_at", "files", "server", "shown"},
}
# Of these classes, tests of applications need only the listed members.
SELECTED = {
    "Cluster": {"members", "addresses", "kill", "stop", "stop_all", "start", "start_all"},
    "Process": {"role", "gid", "address", "pid", "running"},
}
# A namespace and its views wrap these classes, so the page lists only how they differ from them.
WRAPPED = {
    "Namespace": "ShardClerk",
    "NamespaceBatch": "Batch",
    "NamespaceTransaction": "Transaction",
    "NamespaceAtomic": "Atomic",
    "NamespaceSnapshot": "Snapshot",
}
# In a view, the first sentence of a docstring usually restates the wrapped method, and the page omits it.
# These methods state a difference there, so they are described in full.
DESCRIBED_IN_FULL = {
    *("Namespace.batch", "Namespace.cas", "NamespaceBatch.cas", "NamespaceSnapshot.close"),
    *("NamespaceAtomic.expect", "NamespaceAtomic.commit", "NamespaceAtomic.close"),
}
NAMESPACES_INTRODUCTION = """\
A `Namespace` wraps a clerk, and its *views* wrap the clerk's batches, transactions and snapshots. This section
names all their methods, but describes only how they differ from the wrapped ones. The types always differ in
these ways:

- A value is passed and returned as `ValueT`, the type of the codec, instead of as `bytes`. So `get` returns
  `ValueT | None`, and `get_entry` returns `Entry[ValueT] | None`.
- Keys are returned as `KeyT`, the type of the prefix.
- `atomic` and `snapshot` return the namespace's view, and `transact` and `transactional` pass a
  `NamespaceTransaction` to your function."""
# Applications can neither import nor create these classes, so the page says where their objects come from.
RETURNED_ONLY = {
    Cluster: f"This class cannot be imported. Get its object from {link('ThrowawayCluster.cluster')}.",
    Process: f"This class cannot be imported. Get its objects from `members` of a {link('Cluster')}, or from "
    f"{link('ThrowawayCluster.leader')}, `kill_leader` or `pause_leader`.",
}
API_INTRODUCTION = """\
# API reference

Import all names from `shardkv`. `shardkv.__version__` is the installed version. The
[client guide](../client.md) has examples. The signatures use these types:

| type | meaning |
| --- | --- |
| `Key` | A key or value, as `bytes` or as a `str` that is encoded as UTF-8. |
| `K` | The type of the keys that you pass. The result has keys of the same type. |
| `KeyT`, `ValueT` | The types of a namespace's keys and values, which follow from its prefix and its codec. |
| `Ttl` | A time to live, as a number of seconds or a `datetime.timedelta`. |
| `Consistency` | `"leader"`, `"any"` or `"stale"`, as described under [`get`](#shardclerkget). |
| `OnProgress` | A function that is called after each page, with the count so far and the next key. |
| `Outcome` | What one write of a batch would have returned or raised as a call of its own. |
| `Pair` | A tuple of a key and its value, both as `bytes`. |
| `E_co` | The type of a watch's events: `Change`, `Reset` or `Synced`. |
| `Opening[T]` | An object that gives a `T` with either `await` or `async with`. |"""


@dataclass(frozen=True)
class Member:
    """A function, property or attribute. The signature of the last two is their type."""

    signature: str
    doc: str
    is_function: bool = False
    parameters: tuple[str, ...] = ()


@cache
def parse(module: ModuleType) -> tuple[ast.Module, list[bytes]]:
    source = inspect.getsource(module)
    return ast.parse(source), source.encode().splitlines()


def type_of(annotation: ast.expr, module: ModuleType) -> str:
    """The source text of an annotation, without the quotes of one that names a lazily imported type."""
    return source_of(annotation, module).strip('"')


def source_of(node: ast.expr, module: ModuleType) -> str:
    """The source text of an expression on one line, or the value of a named number."""
    if isinstance(node, ast.Name) and isinstance(value := getattr(module, node.id, None), int | float):
        return repr(value)
    lines = parse(module)[1][node.lineno - 1 : node.end_lineno]
    lines[-1] = lines[-1][: node.end_col_offset]
    lines[0] = lines[0][node.col_offset :]
    return " ".join(line.decode().strip() for line in lines)


def format_call(name: str, parameters: Sequence[str], result: str = "") -> str:
    line = f"{name}({', '.join(parameters)}){result}"
    return (
        line if len(line) <= 88 else "\n".join([f"{name}(", *(f"    {p}," for p in parameters), f"){result}"])
    )


def parameters_of(node: ast.FunctionDef | ast.AsyncFunctionDef, module: ModuleType) -> list[str]:
    def parameter(argument: ast.arg, default: ast.expr | None = None) -> str:
        annotation = f": {type_of(argument.annotation, module)}" if argument.annotation else ""
        return argument.arg + annotation + (f" = {source_of(default, module)}" if default else "")

    given = node.args
    positional = given.posonlyargs + given.args
    found = list(map(parameter, positional, [None] * (len(positional) - len(given.defaults)) + given.defaults))
    if given.posonlyargs:
        found.insert(len(given.posonlyargs), "/")
    if given.vararg or given.kwonlyargs:
        found.append("*" + (parameter(given.vararg) if given.vararg else ""))
    found += map(parameter, given.kwonlyargs, given.kw_defaults)
    if given.kwarg:
        found.append("**" + parameter(given.kwarg))
    shown = [each for each in found if each not in ("self", "cls") and not each.startswith("_")]
    return shown[1:] if shown[:1] == ["/"] else shown


def attributes_in(body: list[ast.stmt], module: ModuleType) -> Iterator[tuple[str, Member]]:
    """The annotated names in a body, each with the string that follows it as its docstring."""
    for node, following in pairwise([*body, None]):
        match node:
            case ast.AnnAssign(target=ast.Name(id=name) | ast.Attribute(attr=name)):
                is_documented = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
                doc = inspect.cleandoc(following.value.value) if is_documented else ""
                yield name, Member(type_of(node.annotation, module), doc)


def members_in(body: list[ast.stmt], module: ModuleType) -> dict[str, Member]:
    found = dict(attributes_in(body, module))
    overloads: dict[str, list[str]] = {}
    for node in body:
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        decorators = {source_of(each, module) for each in node.decorator_list}
        result, doc = type_of(node.returns, module) if node.returns else "", ast.get_docstring(node) or ""
        keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
        if decorators & {"contextmanager", "asynccontextmanager"}:
            keyword, result = "def", result.replace("Iterator", "ContextManager", 1)
        signature = format_call(f"{keyword} {node.name}", parameters_of(node, module), f" -> {result}")
        if node.name == "__init__":
            found |= {name: member for name, member in attributes_in(node.body, module) if member.doc}
            found[node.name] = Member("\n".join(parameters_of(node, module)), doc)
        elif decorators & {"property", "cached_property"}:
            found[node.name] = Member(result, doc)
        elif "overload" in decorators:
            overloads.setdefault(node.name, []).append(signature)
        else:
            is_vague = result == "object" or "Callable[..., Any]" in signature
            if is_vague and node.name in overloads:  # Only the overloads have useful types.
                signature = "\n".join(overloads[node.name])
            prefix = "@classmethod\n" if "classmethod" in decorators else ""
            parameters = tuple(parameters_of(node, module))
            found[node.name] = Member(prefix + signature, doc, is_function=True, parameters=parameters)
    return found


def class_node(cls: type) -> tuple[ast.ClassDef, ModuleType]:
    module = sys.modules[cls.__module__]
    classes = {node.name: node for node in parse(module)[0].body if isinstance(node, ast.ClassDef)}
    return classes[cls.__name__], module


def members_of(cls: type) -> dict[str, Member]:
    """The constructor and the public members of a class, with those that it inherits from classes of ours."""
    found: dict[str, Member] = {}
    # A clerk's basic calls come first, although they are in one of its last bases.
    for base in sorted(cls.__mro__, key=lambda base: not base.__name__.endswith("SingleKeys")):
        if base is cls or (
            base.__module__.startswith(("shardkv.", "shardkv_ops.", "shardkv_addons."))
            and not issubclass(base, Exception)
        ):
            node, module = class_node(base)
            found |= {name: each for name, each in members_in(node.body, module).items() if name not in found}
    hidden = INTERNAL.get(cls.__name__.removeprefix("Async"), set())
    hidden = hidden | found.keys() - SELECTED.get(cls.__name__, found.keys())
    return {
        name: member
        for name, member in found.items()
        if name == "__init__" or not (name.startswith("_") or name in hidden)
    }


def constructor_of(cls: type) -> str:
    if cls.__name__.removeprefix("Async") not in CONSTRUCTED:
        return ""
    if constructor := members_of(cls).get("__init__"):
        parameters = constructor.signature.splitlines()
    else:  # The class is a dataclass.
        parameters = [
            each.name + ("" if each.default is MISSING else f"={each.default}") for each in fields(cls)
        ]
    return fenced(format_call(cls.__name__, parameters), "python")


def describe_differences(doc: str, blocking_doc: str, blocking_name: str) -> Iterator[str]:
    """Convert an async docstring, and replace the details that its blocking twin has too by a link."""
    summary, *details = list(prose(doc, "python"))
    repeated = {" ".join(each.split()) for each in prose(blocking_doc, "python")}
    own = [each for each in details if " ".join(each.split()) not in repeated]
    yield from (summary, *own)
    if own != details:
        yield f"Otherwise it works like {link(blocking_name)}."


def docstring_of(cls: type) -> str:
    return ast.get_docstring(class_node(cls)[0]) or ""


def wrapped_by(cls: type) -> type | None:
    """The class that a namespace or one of its views wraps. That of an async view is async too."""
    blocking_name = cls.__name__.removeprefix("Async")
    if blocking_name not in WRAPPED:
        return None
    return getattr(shardkv, cls.__name__.replace(blocking_name, WRAPPED[blocking_name]))


def names_and_defaults(method: Member) -> list[str]:
    """A method's parameters without their types. As the default of a bound, b"" means the same as None."""
    return [re.sub(r": [^=]+", "", each).replace('b""', "None") for each in method.parameters]


def description_if_different(method: Member, original: Member) -> str:
    """The docstring of a view's method, if it says more than a summary, cross-references and `original` do."""
    summary, *details = re.split(r"(?<=\.) ", " ".join(method.doc.split()))
    original_doc = " ".join(original.doc.split())
    added = [each for each in details if each not in original_doc and not each.startswith("See ")]
    return " ".join([summary, *added]) if added else ""


def delegating_methods(cls: type, wrapped: type) -> dict[str, str]:
    """The methods of a view that are called like those of `wrapped`, with any differing description."""
    originals = members_of(wrapped)
    return {
        name: description_if_different(member, originals[name])
        for name, member in members_of(cls).items()
        if member.is_function
        and name in originals
        and names_and_defaults(member) == names_and_defaults(originals[name])
        and f"{cls.__name__.removeprefix('Async')}.{name}" not in DESCRIBED_IN_FULL
    }


def describe_delegation(methods: dict[str, str], wrapped: type) -> Iterator[str]:
    """List the `delegating_methods` of a view, with a row for each whose description differs."""
    if not methods:
        return
    links = {name: link(f"{wrapped.__name__}.{name}", text=name) for name in sorted(methods)}
    yield paragraph(
        f"It has these methods of {link(wrapped.__name__)}, with the same parameters: "
        f"{', '.join(links.values())}."
    )
    rows = [(f"`{name}`", inline(note)) for name, note in sorted(methods.items()) if note]
    yield table(["method", "in a namespace"], rows)


def describe_class(cls: type, twin: type | None = None) -> Iterator[str]:
    """Describe a class. Members that equal those of its blocking `twin`, or that it wraps, are only listed."""

    def without_async(member: Member) -> str:
        return re.sub(r"[Aa]sync|await|[\s,]", "", member.signature + member.doc)

    members = {name: member for name, member in members_of(cls).items() if name != "__init__"}
    yield f"### `{cls.__name__}`"
    yield constructor_of(cls)
    if twin:
        yield from describe_differences(docstring_of(cls), docstring_of(twin), twin.__name__)
    else:
        yield from prose(docstring_of(cls), "python")
    yield paragraph(RETURNED_ONLY.get(cls, ""))
    if issubclass(cls, Exception):
        bases = ["Exception" if base is ErrorWithKind else base.__name__ for base in cls.__bases__]
        yield "Bases: " + ", ".join(link(base) if base in shardkv.__all__ else f"`{base}`" for base in bases)
    twin_members = members_of(twin) if twin else {}
    if twin:
        blocking = {name: without_async(member) for name, member in twin_members.items()}
        same = {name: each for name, each in members.items() if blocking.get(name) == without_async(each)}
        members = {name: member for name, member in members.items() if name not in same}
        awaited = {name for name, member in same.items() if member.signature.startswith("async def")}
        for kind, names in (
            ("coroutines", awaited),
            ("members, which need no `await`,", same.keys() - awaited),
        ):
            if names:
                listed = ", ".join(f"`{name}`" for name in sorted(names))
                yield textwrap.fill(f"These {kind} work as in {link(twin.__name__)}: {listed}.", WIDTH)
    if wrapped := wrapped_by(cls):
        delegating = {name: note for name, note in delegating_methods(cls, wrapped).items() if name in members}
        members = {name: member for name, member in members.items() if name not in delegating}
        yield from describe_delegation(delegating, wrapped)
        lacking = sorted(members_of(wrapped).keys() - members_of(cls).keys() - {"__init__"})
        if lacking and not twin:
            yield paragraph(f"Unlike `{wrapped.__name__}`, it has no {enumerated(map(code, lacking), 'or')}.")
    functions = {f"{cls.__name__}.{name}": member for name, member in members.items() if member.is_function}
    attributes = [(name, member) for name, member in members.items() if not member.is_function]
    rows = [(f"`{name}`", f"`{member.signature}`", inline(member.doc)) for name, member in attributes]
    yield table(["attribute", "type", "description"], rows)
    if len(functions) > 15:
        yield "Methods:\n" + ",\n".join(link(name, text=name.partition(".")[2]) for name in sorted(functions))
    for name, member in functions.items():
        yield from (f"#### `{name}`", fenced(member.signature, "python"))
        if original := twin_members.get(name.partition(".")[2]):
            yield from describe_differences(member.doc, original.doc, name.removeprefix("Async"))
        else:
            yield from prose(member.doc, "python")


def api_page() -> Iterator[str]:
    public = {name: getattr(shardkv, name) for name in shardkv.__all__}
    yield API_INTRODUCTION
    titles = [*SECTIONS, "Errors", "Tracing", "Fixtures for tests"]
    yield "Contents:\n" + ",\n".join(link(title).replace("`", "") for title in titles)
    for title, names in SECTIONS.items():
        yield f"## {title}"
        if title == "Namespaces":
            yield NAMESPACES_INTRODUCTION
        for name in names:
            yield from describe_class(public[name])
            if f"Async{name}" in public:
                yield from describe_class(public[f"Async{name}"], twin=public[name])
            if name == "Entry":
                yield "### `ANY_VERSION`"
                yield "As the version of a condition, this matches every key, also an absent one."
            if name == "Codec":
                yield "### Built-in codecs"
                built_in = attributes_in(parse(codecs)[0].body, codecs)
                yield table(["codec", "description"], [(f"`{n}`", inline(m.doc)) for n, m in built_in])
    errors = [each for each in public.values() if isinstance(each, type) and issubclass(each, Exception)]
    yield "## Errors"
    for error in sorted(errors, key=lambda error: (error is not shardkv.ShardKVError, error.__name__)):
        yield from describe_class(error)
    yield "## Tracing"
    yield (
        "Import `ShardKVInstrumentor` from `shardkv.otel`, which needs the extra `otel`.\n"
        "[Tracing](../addons/tracing.md) has an example, and describes the spans."
    )
    yield from describe_class(otel.ShardKVInstrumentor)
    yield "## Fixtures for tests"
    yield "Import `ThrowawayCluster` and `ClusterFailed` from `shardkv.testing`."
    yield from prose(ast.get_docstring(parse(testing)[0]) or "", "python")
    yield from describe_class(testing.ThrowawayCluster)
    yield from describe_class(testing.ClusterFailed)
    for cls in RETURNED_ONLY:
        yield from describe_class(cls)
