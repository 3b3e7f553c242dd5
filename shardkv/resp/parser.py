"""Reads the commands of a Redis client from its bytes. Pure.

    *2\\r\\n$3\\r\\nGET\\r\\n$4\\r\\nname\\r\\n   what programs send: the number of strings, then each with its length
    GET name\\r\\n                         what a person types into a terminal

A command may come in any number of pieces, and a piece may have any number of commands. Of a command that is too large, the
parser keeps only the beginning, and skips the rest. So the client gets an error, and can go on.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

MOST_BYTES = 64 << 20  # of one command
MOST_STRINGS = 1 << 20  # in one command
MOST_STRING_BYTES = 512 << 20  # that are skipped: no client of Redis sends more
LINE_BYTES = 64 << 10
COUNT_BYTES = 16  # of a number with its type and its end

Command = list[bytes]
TOO_LARGE = b"\0too large"  # the name of a command that was too large
_WORD = re.compile(rb"""\s*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(\S+))(?=\s|$)""")
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_MEANS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"a": b"\a", b"b": b"\b"}


class ProtocolError(ValueError):
    """The bytes are not of a Redis client. The connection cannot go on."""

    commands: Sequence[Command] = ()
    """The complete commands that preceded the error in the same piece. Redis still runs them."""


class Parser:
    def __init__(self) -> None:
        self._pieces: list[bytes] = []  # what has come and is not read yet
        self._held = 0  # its length
        self._needed = 0  # how much must have come before it is worth a look
        self._skipped = 0  # bytes that are still to skip
        self._command: Command = []  # the strings of an unfinished command
        self._missing = 0  # how many it lacks
        self._size = 0

    @property
    def held_bytes(self) -> int:
        return self._held + min(self._size, MOST_BYTES)

    def feed(self, data: bytes) -> list[Command]:
        """The commands that are complete with these bytes. Raises ProtocolError."""
        if self._skipped:
            skipped = min(self._skipped, len(data))
            self._skipped -= skipped
            data = data[skipped:]
            if not data:
                return []
        self._pieces.append(data)
        self._held += len(data)
        if self._held < self._needed:
            return []
        data = self._pieces[0] if len(self._pieces) == 1 else b"".join(self._pieces)
        found: list[Command] = []
        try:
            at = self._read(data, found)
        except ProtocolError as error:
            error.commands = found
            raise
        self._pieces = [data[at:]] if at < len(data) else []
        self._held = max(0, len(data) - at)
        return found

    def _read(self, data: bytes, found: list[Command]) -> int:  # hot: runs per string
        """Read as far as possible. Returns where the rest begins, and sets how long it must become."""
        at, end, command, missing, size = 0, len(data), self._command, self._missing, self._size
        self._needed = 0
        while at < end:
            stop = data.find(b"\r\n", at, at + COUNT_BYTES)
            if not missing:
                if data[at] != 42:  # *
                    at, is_whole = self._read_line(data, at, found)
                    if not is_whole:
                        break
                    continue
                if stop < 0:
                    _check_unfinished(data, at)
                    break
                missing = _count(data[at + 1 : stop], MOST_STRINGS)
                at, command, size = stop + 2, [], 0
                continue
            if data[at] != 36:  # $
                raise ProtocolError(f"expected '$', got {chr(data[at])!r}")
            if stop < 0:
                _check_unfinished(data, at)
                break
            digits = data[at + 1 : stop]
            length = int(digits) if digits.isdigit() else _count(digits, 0)
            after = stop + length + 4
            if size + length > MOST_BYTES:
                _count(digits, MOST_STRING_BYTES)
                command, size = [TOO_LARGE], MOST_BYTES + 1
                self._skipped = max(0, after - end)
            elif after > end:
                self._needed = after - at
                break
            else:
                size += length
                command.append(data[stop + 2 : after - 2])
            at = after
            missing -= 1
            if not missing:
                found.append(command)
                command, size = [], 0
        self._command, self._missing, self._size = command, missing, size
        return at

    def _read_line(self, data: bytes, at: int, found: list[Command]) -> tuple[int, bool]:
        """Read a command that was typed. Returns where the next one begins, and whether the line was whole."""
        stop = data.find(b"\n", at, at + LINE_BYTES)
        if stop < 0:
            if len(data) - at >= LINE_BYTES:
                raise ProtocolError("too big inline request")
            return at, False
        if command := split_line(data[at:stop]):
            found.append(command)
        return stop + 1, True


def split_line(line: bytes) -> Command:
    """The words of a typed line. Those in quotes may have spaces and escapes. Raises ProtocolError."""
    words: Command = []
    line = line.strip()
    at = 0
    while at < len(line):
        found = _WORD.match(line, at)
        if found is None or (found[3] or b"").startswith((b'"', b"'")):
            raise ProtocolError("unbalanced quotes in request")
        double, single, plain = found.groups()
        words.append(
            _ESCAPE.sub(_unescape, double) if double is not None else single if plain is None else plain
        )
        at = found.end()
    return words


def _unescape(found: re.Match[bytes]) -> bytes:
    escaped = found[1]
    return bytes.fromhex(escaped[1:].decode()) if len(escaped) == 3 else _MEANS.get(escaped, escaped)


def _count(digits: bytes, most: int) -> int:
    """Raises ProtocolError."""
    if digits[:1] == b"-" and digits[1:].isdigit() and most == MOST_STRINGS:
        return 0  # an empty command, which has no answer
    if not digits.isdigit() or int(digits) > most:
        raise ProtocolError("invalid multibulk length" if most == MOST_STRINGS else "invalid bulk length")
    return int(digits)


def _check_unfinished(data: bytes, at: int) -> None:
    """A number that is not whole may still become one. Raises ProtocolError."""
    if len(data) - at >= COUNT_BYTES:
        raise ProtocolError("a length without an end")
