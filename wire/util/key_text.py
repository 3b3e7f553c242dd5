"""Writes keys as command-line arguments, and reads them back without loss.

An argument is normally the key itself. But an argument cannot contain a NUL byte, and a terminal cannot show
every byte. So with the option `--escaped`, a backslash in a key begins an escape sequence.
"""

import base64
import re

ESCAPED_OPTION = "--escaped"
# The escape sequences of Python's string literals, with which tables and messages show keys.
SEQUENCE = re.compile(rb"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.?)", re.DOTALL)
SHORT_SEQUENCES = {b"\\": b"\\", b"n": b"\n", b"r": b"\r", b"t": b"\t", b"'": b"'", b'"': b'"'}


def escape_key(key: bytes) -> str:
    """Format a key as printable text for `unescape_key`. The text cannot be mistaken for an option."""
    text = "".join(map(_escape_character, key.decode(errors="surrogateescape")))
    return f"\\x2d{text[1:]}" if text.startswith("-") else text


def _escape_character(character: str) -> str:
    if character.isprintable():
        return "\\\\" if character == "\\" else character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))


def unescape_key(text: bytes) -> bytes:
    """Replace the escape sequences in a key. Raises ValueError."""

    def replace(match: re.Match[bytes]) -> bytes:
        sequence = match[1]
        if sequence in SHORT_SEQUENCES:
            return SHORT_SEQUENCES[sequence]
        if len(sequence) > 1:
            number = int(sequence[1:], 16)
            if sequence.startswith(b"x"):
                return bytes([number])
            if number <= 0x10FFFF and not 0xD800 <= number <= 0xDFFF:
                return chr(number).encode()
        raise ValueError(
            f"{match[0].decode(errors='replace')} is not an escape sequence: write \\xNN for a byte, and "
            "\\\\ for a backslash"
        )

    return SEQUENCE.sub(replace, text)


def range_arguments(start: bytes, end: bytes, separator: str = " ") -> str:
    """Format a range in full as the arguments START and END for a shell, with `--escaped` if it needs that."""
    texts = [escape_key(start), escape_key(end)]
    # In these texts, only the sequence \xNN leaves a backslash that is not doubled.
    is_escaped = any("\\" in text.replace("\\\\", "") for text in texts)
    words = texts if is_escaped else [start.decode(), end.decode()]
    quoted = separator.join("'" + word.replace("'", "'\"'\"'") + "'" for word in words)
    return f"{quoted} {ESCAPED_OPTION}" if is_escaped else quoted


def json_bytes(data: bytes) -> object:
    """Return bytes in their JSON form: a string if they are UTF-8, else {"base64": …}."""
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}
