"""An incremental parser for commands in RESP, the Redis protocol. It does no I/O.

    *2\\r\\n$3\\r\\nGET\\r\\n$4\\r\\nname\\r\\n   An array of bulk strings, which programs send.
    GET name\\r\\n                         An inline command, which a person types into a terminal.

A command may arrive in any number of pieces, and a piece may hold any number of commands. The rest of a command
that is too large is skipped, so the client gets an error and can keep using the connection.
"""

import re
from collections.abc import Sequence

MAX_COMMAND_BYTES = 64 << 20  # The size limit of one command.
MAX_STRINGS = 1 << 20  # The limit on the strings in one command.
# A larger string is a protocol error rather than skipped, because no Redis client sends one.
MAX_STRING_BYTES = 512 << 20
# The size limit of an inline command.
MAX_INLINE_BYTES = 64 << 10
MAX_LENGTH_BYTES = 16  # The size limit of a length, including its type byte and its CRLF.

Command = list[bytes]
TOO_LARGE = b"\0too large"  # This name replaces a command that was too large.
WATCH_TOO_LARGE = (TOO_LARGE, b"WATCH")  # A WATCH stays recognizable, because later commands depend on it.
_WORD = re.compile(rb"""\s*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(\S+))(?=\s|$)""")
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_ESCAPES = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"a": b"\a", b"b": b"\b"}


class ProtocolError(ValueError):
    """The bytes are not valid RESP. The connection must be closed."""

    commands: Sequence[Command] = ()
    """The complete commands that preceded the error in the same piece. Redis still runs them."""


class Parser:
    """The parser state of one connection."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []  # The input that is not parsed yet.
        self._held = 0  # Its total length.
        self._needed = 0  # Parsing resumes once the input has this length.
        self._skipped = 0  # The bytes of an oversized string that are yet to be skipped.
        self._command: Command = []  # The strings of an unfinished command.
        self._missing = 0  # The number of strings that it still lacks.
        self._size = 0

    @property
    def held_bytes(self) -> int:
        return self._held + min(self._size, MAX_COMMAND_BYTES)

    @property
    def is_inside_command(self) -> bool:
        return bool(self._held or self._missing or self._skipped)

    def feed(self, data: bytes) -> list[Command]:
        """Add input, and return the commands that it completes. Raises ProtocolError."""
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

    def _read(self, data: bytes, found: list[Command]) -> int:  # Hot path: runs per string.
        """Parse as far as possible, and return the offset of the unparsed input.

        This also sets `_needed`, the length that the unparsed input must reach before parsing resumes.
        """
        at, end, command, missing, size = 0, len(data), self._command, self._missing, self._size
        self._needed = 0
        while at < end:
            stop = data.find(b"\r\n", at, at + MAX_LENGTH_BYTES)
            if not missing:
                if data[at] != 42:  # 42 is "*".
                    at, is_complete = self._read_line(data, at, found)
                    if not is_complete:
                        break
                    continue
                if stop < 0:
                    _check_unfinished(data, at)
                    break
                missing = _parse_length(data[at + 1 : stop], MAX_STRINGS)
                at, command, size = stop + 2, [], 0
                continue
            if data[at] != 36:  # 36 is "$".
                raise ProtocolError(f"expected '$', got {chr(data[at])!r}")
            if stop < 0:
                _check_unfinished(data, at)
                break
            digits = data[at + 1 : stop]
            length = int(digits) if digits.isdigit() else _parse_length(digits, 0)
            after = stop + length + 4
            if size + length > MAX_COMMAND_BYTES:
                _parse_length(digits, MAX_STRING_BYTES)
                command = [*WATCH_TOO_LARGE] if command and is_watch(command) else [TOO_LARGE]
                size = MAX_COMMAND_BYTES + 1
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
        """Parse an inline command. Returns the next command's offset, and whether the line was complete."""
        stop = data.find(b"\n", at, at + MAX_INLINE_BYTES)
        if stop < 0:
            if len(data) - at >= MAX_INLINE_BYTES:
                raise ProtocolError("too big inline request")
            return at, False
        if command := split_line(data[at:stop]):
            found.append(command)
        return stop + 1, True


def is_watch(command: Command) -> bool:
    return command[0].upper() == b"WATCH" or tuple(command) == WATCH_TOO_LARGE


def split_line(line: bytes) -> Command:
    """Split an inline command into words. Quoted words may have spaces and escapes. Raises ProtocolError."""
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
    return bytes.fromhex(escaped[1:].decode()) if len(escaped) == 3 else _ESCAPES.get(escaped, escaped)


def _parse_length(digits: bytes, limit: int) -> int:
    """Parse the length of an array or a bulk string. Raises ProtocolError."""
    if digits[:1] == b"-" and digits[1:].isdigit() and limit == MAX_STRINGS:
        return 0  # A negative length is an empty command, which gets no reply.
    if not digits.isdigit() or int(digits) > limit:
        raise ProtocolError("invalid multibulk length" if limit == MAX_STRINGS else "invalid bulk length")
    return int(digits)


def _check_unfinished(data: bytes, at: int) -> None:
    """Raises ProtocolError if an unterminated length is too long to become valid."""
    if len(data) - at >= MAX_LENGTH_BYTES:
        raise ProtocolError("a length without an end")
