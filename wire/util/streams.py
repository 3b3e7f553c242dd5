"""Writes to a standard stream from a thread that may hang there, because nobody reads the stream."""

import os
import sys
from typing import TextIO


def write_unbuffered(stream: TextIO, text: str) -> None:
    """Write all of `text`. Raises OSError or ValueError if the stream is broken or closed.

    This bypasses the buffer of a standard stream. The interpreter takes that buffer's lock when it exits, so a
    thread that hangs in a write must not hold it.
    """
    if stream is sys.__stdout__ or stream is sys.__stderr__:
        unwritten = text.encode(stream.encoding, "backslashreplace")
        while unwritten:
            unwritten = unwritten[os.write(stream.fileno(), unwritten) :]
    else:  # A program has redirected the stream, which may have no descriptor.
        stream.write(text)
        stream.flush()
