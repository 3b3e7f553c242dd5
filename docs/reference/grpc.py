"""The gRPC reference, from the comments of the .proto files."""

import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

from scripts.protoc import run_protoc

from .markdown import WIDTH, inline, link, table

PROTO_FOLDER = Path(__file__).resolve().parents[2] / "proto"
PROTOS = ["shardkv/kv.proto", "shardctrler/controller.proto"]
GRPC_INTRODUCTION = """\
# gRPC reference

This page lists the calls and messages of the services [`KV`](#service-kv) and
[`Controller`](#service-controller). The [gRPC guide](grpc.md) explains retries, login and errors."""


def describe_proto(file: Any) -> Iterator[str]:
    """Describe the service of a file, and the messages that it uses. Comments with "Internal." hide a field."""
    # protoc locates a comment by a path of field numbers and indexes in descriptor.proto.
    comments = {
        tuple(each.path): inline(" ".join((each.leading_comments + each.trailing_comments).split()))
        for each in file.source_code_info.location
    }

    def walk(messages: Any, path: tuple[int, ...], prefix: str) -> Iterator[tuple[str, Any]]:
        for index, message in enumerate(messages):
            yield prefix + message.name, (message, (*path, index))
            yield from walk(message.nested_type, (*path, index, 3), f"{prefix}{message.name}.")

    messages, used = dict(walk(file.message_type, (4,), "")), []

    def refer_to(type_name: str) -> str:
        name = type_name.removeprefix(f".{file.package}.")
        if name not in used:
            used.append(name)
        return link(name)

    def field_row(message: Any, field: Any, comment: str) -> tuple[str, str, str]:
        scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
        kind = refer_to(field.type_name) if field.type_name else f"`{scalar}`"
        if field.label == field.LABEL_REPEATED:
            kind = f"repeated {kind}"
        elif field.proto3_optional:
            kind = f"optional {kind}"
        elif field.HasField("oneof_index"):
            kind += f", in oneof `{message.oneof_decl[field.oneof_index].name}`"
        return f"`{field.name}`", kind, comment

    (service,) = file.service
    yield f"## Service `{service.name}`"
    yield f"[{file.name}](../../proto/{file.name}) defines `{file.package}.{service.name}`."
    (introduction,) = (each.leading_comments for each in file.source_code_info.location if each.path == [6, 0])
    yield from (textwrap.fill(inline(" ".join(each.split())), WIDTH) for each in introduction.split("\n\n"))
    calls = [
        (
            f"`{method.name}`",
            refer_to(method.input_type),
            ("stream of " if method.server_streaming else "") + refer_to(method.output_type),
            comments[6, 0, 2, index],
        )
        for index, method in enumerate(service.method)
    ]
    yield table(["call", "request", "reply", "description"], calls)
    for name in used:  # The list grows while the loop finds further messages.
        message, path = messages[name]
        fields = [(field, comments[(*path, 2, index)]) for index, field in enumerate(message.field)]
        rows = [field_row(message, field, text) for field, text in fields if not text.startswith("Internal.")]
        yield from (f"### `{name}`", textwrap.fill(comments[path], WIDTH))
        yield table(["field", "type", "description"], rows) or "This message has no fields."


def grpc_page() -> Iterator[str]:
    yield GRPC_INTRODUCTION
    with tempfile.TemporaryDirectory() as scratch:
        output = Path(scratch, "descriptors")
        for proto in PROTOS:
            run_protoc(f"-I{PROTO_FOLDER}", "--include_source_info", f"-o{output}", proto)
            yield from describe_proto(FileDescriptorSet.FromString(output.read_bytes()).file[0])
