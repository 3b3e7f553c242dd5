"""Replaces the handler of one call at all running controllers of a world."""

from contextlib import ExitStack, contextmanager
from functools import partial
from unittest import mock


@contextmanager
def replaced_handler(world, method, replacement):
    """`replacement` gets the real handler and the payload. With None, the controllers lack the call."""
    with ExitStack() as stack:
        for process in world.of(0):
            handlers = stack.enter_context(mock.patch.dict(process.controller.handlers))
            real = handlers.pop(method)
            if replacement is not None:
                handlers[method] = partial(replacement, real)
        yield
