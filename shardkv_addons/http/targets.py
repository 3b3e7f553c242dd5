"""Decodes the keys and parameters in a request's target. They are decoded once, and never normalized."""

import re
from collections.abc import Collection
from urllib.parse import unquote_to_bytes

from shardkv_addons.http.errors import invalid

SCHEME_AND_HOST = re.compile("https?://[^/?]*")
INCOMPLETE_ESCAPE = re.compile("%(?![0-9A-Fa-f]{2})")
NUMBER = re.compile("[0-9]{1,20}")
MAX_UINT32 = (1 << 32) - 1
FLAGS = {b"": True, b"true": True, b"1": True, b"false": False, b"0": False}


def split_target(target: str) -> tuple[str, str]:
    """The path and the query of a target, which may be a whole URL (RFC 9112, 3.2.2)."""
    if not target.startswith("/") and (origin := SCHEME_AND_HOST.match(target)):
        target = target[origin.end() :]
    path, _, query = target.partition("?")
    return path, query


def percent_decode(text: str) -> bytes:
    """The bytes for a part of a target, in which surrogates stand for raw bytes. Raises CallFailed."""
    if INCOMPLETE_ESCAPE.search(text):
        raise invalid("the URL has a % without two hexadecimal digits after it: write a percent sign as %25")
    return unquote_to_bytes(text.encode(errors="surrogateescape"))


def parse_number(text: str, name: str, minimum: int, maximum: int) -> int:
    """Parse the value of the parameter or header `name`. Raises CallFailed."""
    if not NUMBER.fullmatch(text) or not minimum <= int(text) <= maximum:
        raise invalid(f"{name} must be a whole number from {minimum} to {maximum}")
    return int(text)


class Query:
    """The parameters of a request. As in a form, + stands for a space. All methods raise CallFailed."""

    def __init__(self, query: str, known: Collection[str] = ()) -> None:
        """Any but the `known` parameters is an error, because it may be a condition, like Consul's `cas`."""
        self._values: dict[str, bytes] = {}
        for parameter in filter(None, query.replace("+", " ").split("&")):
            name, _, value = parameter.partition("=")
            name = percent_decode(name).decode(errors="replace")
            if name not in known:
                accepted = f"only {', '.join(known)}" if known else "none"
                raise invalid(f"unknown parameter {name!r}: this request takes {accepted}")
            if name in self._values:
                raise invalid(f"the parameter {name} is given twice")
            self._values[name] = percent_decode(value)

    def key(self, name: str, default: bytes = b"") -> bytes:
        return self._values.get(name, default)

    def text(self, name: str) -> str:
        return self.key(name).decode(errors="replace")

    def positive(self, name: str, maximum: int = MAX_UINT32) -> int:
        """The value of a parameter that must be positive, or 0 if it is not given."""
        return parse_number(self.text(name), name, 1, maximum) if name in self._values else 0

    def flag(self, name: str) -> bool:
        value = self.key(name, default=b"false")
        if value not in FLAGS:
            raise invalid(f"{name} must be true or false")
        return FLAGS[value]
