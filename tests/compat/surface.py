"""The public surface of shardkv, one fact per line: what programs import, call, catch, type, send and scrape.

`surface.txt` has the facts that hold from release to release, and `test_surface.py` checks them. After an
addition, run this command, which adds the new facts to the list and never removes one:

    python -m tests.compat.surface --add

The list has only what the manual shows. `test_stored.py` pins the file formats, and `test_messages.py` the
protobuf messages that are internal.
"""

import asyncio
import importlib
import inspect
import json
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from annotationlib import Format
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import EnumType
from importlib.resources import files
from pathlib import Path
from typing import Any, get_overloads

import click
from google.protobuf.descriptor import FieldDescriptor

from shardkv import AsyncShardClerk, ShardClerk
from shardkv.testing import SHARDKV
from shardkv_addons.http.proxy import HttpProxy
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import PACKAGES, ROOT

LIST = Path(__file__).with_name("surface.txt")
# Applications import these modules (`docs/internals/formats.md`).
MODULES = ("shardkv", "shardkv.frames", "shardkv.otel", "shardkv.testing")
PROTOBUF_MODULES = ("shardkv.kv_pb2", "shardkv.shardctrler.controller_pb2")
# Only a slow `bench` has a timeline, and a leader shows a link only once it has measured its RTT. A replica
# looks for a relay only if one of its calls has failed, for example because the callee was still starting.
# It asks a peer for the users only if that peer has got them first. A follower reports its reads only if a
# clerk has happened to choose it, and then up to 2 s later.
DEPENDS_ON_TIMING = re.compile(
    r"\.timeline\[\]\.|\.pace\.links\.|_follower_rtt_seconds( replica)?$"
    r"| method (node\.(ready|relay)|kv\.users|shard\.reads)$"
)
# Each of these commands runs with `-o json`, in this order.
COMMANDS = """
put a 1|append a 2|get a|get none|cas a 12 3|scan|incr n|put-if-absent b 1|expire b 99|ttl b|\
count|delete a|delete-range b c
status|admin status|admin query|admin history|admin auto|admin heat
admin split 1 m|admin merge 1|admin rebalance|admin move 1 1|admin member list 1|\
admin check|admin damage|admin tx list
admin user add u --role read-only|admin user list|admin user token u|admin user enable u
admin user remove u|admin quota list
backup create URL|backup list URL|backup verify URL|bench --ops 50 --keys 10|nonsense
put w 1 --ttl 999|expire w 999|ttl w|ttl none|watch w --limit 2|dump all.jsonl|load all.jsonl|tx script
lock l -- true|delete --prefix w|backup put-back URL --dry-run|backup archive URL --once|backup key backup.key
restore URL|admin rebuild-map|admin abort-restore|admin transfer-leader 1|admin raise-level
admin quota set --prefix q --operations 9|admin quota list --timeout 10|admin pin 1|admin auto --timeout 10
certs pki|up --detach
"""
# Programs get these objects from a clerk, so the constructors are not promised.
MADE_BY_CLERKS = re.compile(
    r"(Async)?(Atomic|Batch|Lock|Namespace\w*|Snapshot|Transaction|Watch)|Codec|Synced"
    r"|ClusterStatus|MapChange\w*|Shard(Info|Map|Move)"
)
# Clerk methods whose results are also listed under the method's name, with their protocol methods.
FACTORIES = ("transaction", "atomic", "batch", "lock", "semaphore", "register", "watch", "mirror")
PROTOCOL_METHOD = re.compile(r"__(a?(enter|exit|iter|next)|(get|set|del)item|contains|await|len)__")


def missing(promised: set[str], found: set[str]) -> set[str]:
    """The promised facts that no longer hold. What was required may become optional, and a `Mirror` may become
    its subclass `AsyncMirror`.
    """
    gone = promised - found
    for fact in promised - found:
        if fact.endswith(" is required"):
            gone -= {fact} if fact.removesuffix(" is required") in found else set()
        elif fact.replace(" returns Mirror", " returns AsyncMirror") in found:
            gone -= {fact}
        elif " needs exactly: " in fact:
            name, needed = fact.split(" needs exactly: ")
            now = next((each for each in found if each.startswith(f"{name} needs exactly: ")), None)
            if now and set(now.split(": ")[1].split(", ")) <= {*needed.split(", "), "nothing"}:
                gone -= {fact}
    return gone


def static() -> set[str]:
    """What the installed package shows without a cluster."""
    facts = [fact for path in MODULES for fact in _module(path)]
    facts += (fact for clerk in (ShardClerk, AsyncShardClerk) for fact in _returned_objects(clerk))
    facts += _command(importlib.import_module("shardkv_ops.cli.main").main, None, "shardkv")
    facts += (fact for path in PROTOBUF_MODULES for fact in _protobuf(path))
    shown = _variables([ROOT / "README.md", *ROOT.glob("docs/**/*.md")])
    facts += (f"environment {each}" for each in shown & _variables(_sources()))
    facts += _proxy_routes()
    facts += _proxy_parameters()
    facts += _url_options({fact for fact in facts if fact.startswith("environment ")})
    return {_tidy(fact) for fact in facts}


def running() -> set[str]:
    """What only a running cluster shows: JSON documents of commands, metrics, routes, Redis commands."""
    with tempfile.TemporaryDirectory(prefix="shardkv-surface-") as directory:

        def run(*words: str) -> str:
            line = [*SHARDKV, *words]
            return subprocess.run(line, cwd=directory, capture_output=True, text=True, timeout=120).stdout

        port = free_port_base(30)
        sizes = ("--groups", "1", "--replicas", "2", "--controllers", "1", "--shards", "1")
        ports = ("--port", str(port), "--metrics-port", str(port + 10), "--web-port", str(port + 20))
        try:
            run("up", "--detach", *ports, *sizes, "--redis-port", str(port + 25))
            Path(directory, "script").write_text("put t 1\n")
            facts = []
            for line in re.split(r"[|\n]", COMMANDS.strip()):
                words = line.replace("URL", f"file://{directory}/backup").split()
                while words == ["admin", "heat"] and not json.loads(run(*words, "-o", "json"))["columns"]:
                    time.sleep(0.2)  # The cluster statistics begin with the groups' first load reports.
                end = words.index("--") if "--" in words else len(words)
                for document in run(*words[:end], "-o", "json", *words[end:]).splitlines():
                    with suppress(json.JSONDecodeError):  # Skip lines that are not JSON.
                        facts += _keys(f"json {line}:", json.loads(document))
            for process in json.loads(Path(directory, "data/cluster.json").read_text())["processes"]:
                if process["metrics"]:
                    facts += _metrics(f"http://{process['metrics']}/metrics")
            facts += _redis_commands(port + 25)
            facts += _routes(f"http://127.0.0.1:{port + 20}")
        finally:
            run("down")
    return {_tidy(fact) for fact in facts if not DEPENDS_ON_TIMING.search(fact.strip())}


def _variables(files: Iterable[Path]) -> set[str]:
    return {name for file in files for name in re.findall(r"\bSHARDKV(?:_[A-Z]+)+\b", file.read_text())}


def _tidy(fact: str) -> str:
    return re.sub(r"\s+", " ", fact).strip()


def _sources() -> Iterator[Path]:
    for folder in PACKAGES[:-1]:
        yield from (path for path in sorted((ROOT / folder).rglob("*.py")) if not path.is_symlink())


def _module(path: str) -> Iterator[str]:
    module = importlib.import_module(path)
    own = [name for name, each in vars(module).items() if getattr(each, "__module__", "") == path]
    public = getattr(module, "__all__", None) or own
    names = [name for name in public if not name.startswith(("_", "pytest_"))]
    for name in names:
        each, full = getattr(module, name), f"python {path}.{name}"
        yield full
        if isinstance(each, EnumType):  # Its constructor and its methods differ between versions of Python.
            yield from (f"{full}.{member.name}" for member in each)
            continue
        if not MADE_BY_CLERKS.fullmatch(name):
            yield from _signature(full, each)
        if not inspect.isclass(each):
            continue
        for base in each.__mro__[1:-1]:
            if base.__name__ in names or base.__module__ == "builtins":
                yield f"{full} is a {base.__name__}"
        for member in dir(each):
            if not member.startswith("_") and not (
                issubclass(each, BaseException) and hasattr(OSError, member)
            ):
                yield f"{full}.{member}"
                yield from _signature(f"{full}.{member}", getattr(each, member))


def _returned_objects(clerk: type) -> Iterator[str]:
    """The methods of transactions, batches, locks, watches and mirrors."""
    for name in FACTORIES:
        method, full = getattr(clerk, name), f"python shardkv.{clerk.__name__}.{name}()"
        annotation = re.split(r"[^\w.]", str(_signature_as_written(method).return_annotation))[0]
        returned = eval(annotation, inspect.unwrap(method).__globals__)
        for member in dir(returned) if returned.__module__.startswith("shardkv") else ():
            if PROTOCOL_METHOD.fullmatch(member):
                yield f"{full}.{member}"
            elif not member.startswith("_"):
                yield f"{full}.{member}"
                yield from _signature(f"{full}.{member}", getattr(returned, member))


def _redis_commands(port: int) -> Iterator[str]:
    """Send each upper-case string of the proxy's source as a command, and keep those that it knows."""
    source = "\n".join(path.read_text() for path in _sources() if "resp" in path.parts)
    for word in sorted(set(re.findall(r'"([A-Z]{3,20})"', source))):
        with socket.create_connection(("127.0.0.1", port), 20) as proxy:
            proxy.sendall(f"*1\r\n${len(word)}\r\n{word}\r\n".encode())
            reply = proxy.recv(4096)
        if reply[:1] not in (b"", b"-") or re.search(rb"wrong number|without MULTI", reply):
            yield f"redis {word}"


def _proxy_routes() -> Iterator[str]:
    """The methods and paths that the HTTP proxy serves, including those of the Connect protocol."""

    async def create() -> HttpProxy:  # It needs an event loop, but is never opened.
        return HttpProxy(["127.0.0.1:1"], timeout=1)

    for path, route in asyncio.run(create()).routes.items():
        yield from (f"proxy {method} {path}" for method in route.methods)


def _proxy_parameters() -> Iterator[str]:
    """The parameters and headers that the HTTP proxy's OpenAPI document declares."""
    document = json.loads(files("shardkv_addons.http").joinpath("openapi.json").read_bytes())
    components = document["components"]["parameters"]
    by_reference = {f"#/components/parameters/{name}": each for name, each in components.items()}
    for path, operations in document["paths"].items():
        common = operations.pop("parameters", [])
        for method, operation in operations.items():
            for declared in common + operation.get("parameters", []):
                parameter = by_reference.get(declared.get("$ref"), declared)
                fact = f"proxy {method.upper()} {path} takes {parameter['name']} in {parameter['in']}"
                yield f"{fact} is required" if parameter.get("required") else fact


def _signature_as_written(function: Any) -> inspect.Signature:
    return inspect.signature(function, annotation_format=Format.STRING)


def _signature(name: str, function: object) -> Iterator[str]:
    try:
        found = _signature_as_written(function)
    except TypeError, ValueError:  # It is not a function.
        return
    given = [each for each in found.parameters.values() if each.name not in ("self", "cls")]
    variable = (inspect.Parameter.VAR_KEYWORD, inspect.Parameter.VAR_POSITIONAL)
    needed = [each.name for each in given if each.default is each.empty and each.kind not in variable]
    yield f"{name} needs exactly: {', '.join(needed) or 'nothing'}"
    for place, each in enumerate(given, 1):
        by_place = each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)
        default = repr(each.default) if isinstance(each.default, str | bytes | int | float | None) else "some"
        default = "" if each.default is each.empty else f"default {default}"
        yield f"{name} takes {each.name} {f'at {place}' if by_place else 'by name'} {default}"
    yield f"{name} returns {'' if found.return_annotation is found.empty else found.return_annotation}"
    for overload in get_overloads(function) if inspect.isfunction(function) else ():
        yield f"{name} returns {_signature_as_written(overload).return_annotation}"
    yield f"{name} is {'awaited' if inspect.iscoroutinefunction(function) else 'called'}"


def _command(found: click.Command, parent: click.Context | None, name: str) -> Iterator[str]:
    prefix = found.context_settings.get("auto_envvar_prefix")
    context = click.Context(found, parent=parent, info_name=name, auto_envvar_prefix=prefix)
    path, prefix = f"cli {context.command_path}", context.auto_envvar_prefix
    yield path
    for place, each in enumerate(found.params):
        is_argument = isinstance(each, click.Argument)
        for title in (
            [f"argument {each.name} at {place}"] if is_argument else [*each.opts, *each.secondary_opts]
        ):
            yield f"{path} {title} {'is required' if each.required else ''}"
            yield from (f"{path} {title} may be {choice}" for choice in getattr(each.type, "choices", ()))
            if isinstance(each.default, str | int | float) and not getattr(each, "is_flag", False):
                yield f"{path} {title} default {each.default}"
        if each.envvar or prefix:
            own = f"{prefix}_{each.name.upper()}"  # type: ignore[union-attr]
            yield f"environment {each.envvar or own}"
    for inner in found.list_commands(context) if isinstance(found, click.Group) else ():
        yield from _command(found.get_command(context, inner), context, inner)  # type: ignore[arg-type]


def _protobuf(path: str) -> Iterator[str]:
    types = {
        value: name[5:].lower() for name, value in vars(FieldDescriptor).items() if name.startswith("TYPE_")
    }
    descriptor = importlib.import_module(path).DESCRIPTOR
    messages = list(descriptor.message_types_by_name.values())
    for message in messages:
        messages += message.nested_types
        for field in message.fields:
            kind = field.message_type or field.enum_type
            many = "repeated" if isinstance(field.default_value, list) else ""
            type_ = kind.full_name if kind else types[field.type]
            yield f"protobuf {message.full_name} {field.name} = {field.number} {many} {type_}"
        for value in (value for enum in message.enum_types for value in enum.values):
            yield f"protobuf {value.type.full_name} {value.name} = {value.number}"
    for service in descriptor.services_by_name.values():
        for method in service.methods:
            types_ = f"{method.input_type.full_name} -> {method.output_type.full_name}"
            yield f"grpc {service.full_name}/{method.name} {types_}"


def _url_options(variables: set[str]) -> Iterator[str]:
    def rejection(option: str) -> str:
        try:
            ShardClerk.from_url(f"shardkv://127.0.0.1:1?{option}=1").close()
        except ValueError as error:
            return str(error).replace(repr(option), "…")
        return ""

    for option in {each.removeprefix("environment SHARDKV_").lower() for each in variables}:
        if rejection(option) != rejection("nonsense"):
            yield f"url option {option}"


def _keys(name: str, value: object, path: str = "") -> Iterator[str]:
    """The keys of a JSON document. Those that are data count as *."""
    for key, inner in value.items() if isinstance(value, dict) else ():
        at = f"{path}.{key if re.fullmatch('[a-z][a-z_0-9]*', key) else '*'}"
        yield f"{name} {at}"
        yield from _keys(name, inner, at)
    for inner in value if isinstance(value, list) else ():
        yield from _keys(name, inner, path + "[]")


def _metrics(url: str) -> Iterator[str]:
    with urllib.request.urlopen(url, timeout=20) as answer:
        text = answer.read().decode()
    for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)$", text):  # Includes metrics without a sample.
        yield f"metric {name} is a {kind}"
    for name, labels in re.findall(r"(?m)^(\w+)(?:\{(.*?)\})? \S+$", text):
        yield f"metric {name}"
        for label, value in re.findall(r'(\w+)="([^"]*)"', labels):
            yield f"metric {name} {label} {value if re.fullmatch('[A-Za-z_.]+', value) else ''}"


def _routes(url: str) -> Iterator[str]:
    """Every string of the page's server that may be a route."""
    texts = [path.read_text() for path in _sources() if "web" in path.parts]
    for route in sorted({"/", *re.findall(r'"(/[a-z][a-z/.-]*)"', "\n".join(texts))}):
        with suppress(urllib.error.HTTPError), urllib.request.urlopen(url + route, timeout=20) as answer:
            yield f"http GET {route} {answer.headers.get_content_type()}"
            if answer.headers.get_content_type().endswith("json"):
                yield from _keys(f"http GET {route}", json.load(answer))


if __name__ == "__main__":
    facts = static() | running()
    if sys.argv[1:] == ["--add"]:
        listed = set(LIST.read_text().splitlines())
        LIST.write_text("\n".join(sorted(listed | facts)) + "\n")
        print(f"{len(facts - listed)} facts added")
    else:
        print("\n".join(sorted(facts)))
