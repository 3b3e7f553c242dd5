"""The canonical JSON mapping of protobuf messages, with a stricter parser than protobuf's own."""

import base64
import json
from functools import cache
from typing import Any

from google.protobuf import json_format

from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.wire.kv.transactions import MAX_KEYS

URL_SAFE_TO_STANDARD = str.maketrans("-_", "+/")
# Parsing runs in Python, and blocks all other requests. This leaves room for the largest transaction, even if
# each write names all of its fields.
MAX_FIELDS = 9 * MAX_KEYS


def to_json(message: Any) -> bytes:
    """Defaults are printed too. Otherwise a failed `Cas` would get the reply `{}`, like a successful `Put`."""
    return json.dumps(json_format.MessageToDict(message, always_print_fields_with_no_presence=True)).encode()


def from_json(message_type: Any, data: bytes) -> Any:
    """Parse a message. Raises CallFailed if it has too many fields, and otherwise ValueError if it is invalid.

    That includes unknown or repeated fields, and invalid base64.
    """
    if data.count(b",") >= MAX_FIELDS:  # No valid string of a request has a comma.
        raise CallFailed(ErrorCode.TOO_LARGE, f"a request may have at most {MAX_FIELDS} fields and elements")
    try:
        document = json.loads(data, object_pairs_hook=_object_of)
        _check_message(document, message_type.DESCRIPTOR)
        return json_format.ParseDict(document, message_type())
    except (json_format.ParseError, OverflowError, RecursionError) as error:
        raise ValueError(str(error)) from None


def _object_of(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("an object has the same field twice")
    return fields


def _check_message(document: Any, descriptor: Any) -> None:
    """Check what `ParseDict` does not. It checks the other types of values itself."""
    if not isinstance(document, dict):
        raise ValueError(f"a {descriptor.name} must be a JSON object")
    seen = set()
    for name, value in document.items():
        field = _fields_of(descriptor).get(name)
        if field is None:
            raise ValueError(f"a {descriptor.name} has no field {name!r}")
        if value is None:
            continue
        if field.name in seen:
            raise ValueError(f"`{field.name}` is given under both of its names")
        seen.add(field.name)
        for element in value if field.is_repeated and isinstance(value, list) else [value]:
            if field.message_type is not None:
                _check_message(element, field.message_type)
            elif field.type == field.TYPE_BYTES and not _is_base64(element):
                raise ValueError(f"`{name}` must be base64: for keys and values as they are, use /v1/kv/KEY")


@cache
def _fields_of(descriptor: Any) -> dict[str, Any]:
    """The fields of a message type, under both names that JSON may use for each."""
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _is_base64(text: Any) -> bool:
    """Whether this is the exact encoding of some bytes, in either alphabet, with or without padding.

    protobuf's parser skips other characters, so that "user:1:ab" and "user.1.ab" would be the same key.
    """
    if not isinstance(text, str):
        return False
    standard = text.translate(URL_SAFE_TO_STANDARD)
    try:
        encoded = base64.b64encode(base64.b64decode(standard + "==")).decode()
    except ValueError:
        return False
    return standard in (encoded, encoded.rstrip("="))
