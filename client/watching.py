"""The former import path of `Change`, `Event`, `Reset` and `Watch`, kept for existing programs and pickles."""

from dataclasses import fields

from shardkv.client.coordination.watch_iterators import Watch  # noqa: F401
from shardkv.client.coordination.watches import *  # noqa: F403
from shardkv.client.coordination.watches import Change, TokenSource


class PickledTokenSource(TokenSource):
    """`TokenSource` in the pickles of releases 0.3 and 0.4, which call its field `end_cursor` `upto`."""

    __slots__ = ()
    upto = property(fset=lambda source, cursor: setattr(source, "end_cursor", cursor))


Told = PickledTokenSource  # Those pickles look the class up by this name.


def _restore_change(change: Change, state: list[object]) -> None:
    """Unpickle a `Change`. Those releases do not store its last field, `_is_null`."""
    for field, value in zip(fields(change), [*state, False], strict=False):
        object.__setattr__(change, field.name, value)


# Early versions of Python 3.11 replace a `__setstate__` in a dataclass's body. Old pickles import this module.
setattr(Change, "__setstate__", _restore_change)  # noqa: B010 (type checkers reject the assignment)
