"""Measures the memory of code that uses paths, whatever the process has run before."""

import tracemalloc
from contextlib import contextmanager
from unittest.mock import patch


@contextmanager
def tracing_memory():
    """Run tracemalloc, while `sys.intern` does nothing.

    pathlib interns the parts of each path. Python now and then reallocates its table of all interned strings,
    which takes megabytes in a process that has run many tests. tracemalloc would charge that to the block.
    """
    with patch("sys.intern", lambda text: text):
        tracemalloc.start()
        try:
            yield
        finally:
            tracemalloc.stop()
