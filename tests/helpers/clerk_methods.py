"""The table of the clerk's methods, with one sample call for each.

`client/timed_calls.py`, `client/stepwise_calls.py`, `runtime/interrupted_calls.py`,
`platforms/blocking_calls.py`, `majority/calls.py` and `access/test_permissions.py` fill in their own keys.
They also have the exceptions, such as locks and transactions, which each test uses in its own way. Each test
fails if a public method is in neither place.
"""

import inspect
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from enum import Enum

from shardkv.client import Claim
from shardkv.wire.calls import Permission

Placeholder = Enum("Placeholder", "KEY KEYS VALUE START END PREFIX NEAR FAR")
KEY, KEYS, VALUE, START, END, PREFIX, NEAR, FAR = Placeholder
READ, WRITE = Permission.READ, Permission.WRITE


class Method:
    """A row of the table. `permission` is None if the call names no key.

    `returns` is the right result, or a function that judges the result, given `majority/cluster.py::Cluster`.
    `adds_one` says that the call turns a value of 0 into 1, so that the tests notice if it is applied twice.
    """

    def __init__(self, permission, name, *arguments, returns=None, adds_one=False, **options):
        self.permission, self.name, self.arguments, self.options = permission, name, arguments, options
        self.returns, self.adds_one = returns, adds_one

    def call(self, clerk, samples, **options):
        method = getattr(clerk, self.name)
        return method(*filled(self.arguments, samples), **filled(self.options, samples), **options)


def values_of(entries):
    return {key: entry.value for key, entry in dict(entries).items()}


# `majority/calls.py` makes the calls in this order. There, KEYS are all keys under PREFIX, and KEY is "key".
METHODS = [
    Method(WRITE, "put", KEY, VALUE),
    Method(READ, "get", KEY, returns=VALUE),
    Method(READ, "get_entry", KEY, returns=lambda entry, c: entry.value == c.value),
    Method(READ, "exists", KEY, returns=True),
    Method(WRITE, "cas", KEY, VALUE, "1", returns=True, adds_one=True),
    Method(WRITE, "append", KEY, "1", adds_one=True),
    Method(WRITE, "incr", KEY, returns=12, adds_one=True),
    Method(WRITE, "expire", KEY, 1000, returns=True),
    Method(READ, "ttl", KEY, returns=lambda seconds, _: 900 < seconds <= 1000),
    Method(READ, "ttls", START, END, returns=lambda ttls, _: list(dict(ttls)) == [b"key"]),
    Method(WRITE, "delete", KEY, returns=True),
    Method(WRITE, "put_if_absent", KEY, VALUE, returns=True),
    Method(WRITE, "pop", KEY, returns=VALUE),
    Method(WRITE, "put_if", KEY, VALUE, 0, returns=lambda version, _: version),
    Method(READ, "multi_get", KEYS, returns=lambda values, c: values == c.data),
    Method(READ, "get_entries", KEYS, returns=lambda entries, c: values_of(entries) == c.data),
    Method(READ, "read_atomic", KEYS, returns=lambda values, c: values == c.data),
    Method(READ, "scan", prefix=PREFIX, returns=lambda pairs, c: dict(pairs) == c.data),
    Method(READ, "scan_entries", prefix=PREFIX, returns=lambda pairs, c: values_of(pairs) == c.data),
    Method(READ, "list_keys", PREFIX, returns=KEYS),
    Method(READ, "count", prefix=PREFIX, returns=lambda count, c: count == len(c.data)),
    Method(None, "limits", returns=lambda limits, c: limits.value_bytes >= len(c.value)),
    # These have no result here, because they are among the exceptions of `majority/calls.py`.
    Method(WRITE, "delete_if", KEY, 1),
    Method(WRITE, "delete_range", START, END),
    Method(WRITE, "delete_prefix", PREFIX),
    Method(READ, "history", PREFIX, since=0, allow_gaps=True),
    Method(WRITE, "undo", PREFIX, since=0, partial=True),
]


def filled(call, samples):
    """Replace each placeholder by its sample."""
    match call:
        case Placeholder():
            return samples[call]
        case Claim():
            return replace(call, key=filled(call.key, samples), spans=filled(call.spans, samples))
        case dict():
            return {name: filled(value, samples) for name, value in call.items()}
        case list() | tuple():
            return type(call)(filled(each, samples) for each in call)
    return call


def blocking_result_of(call):
    return list(call) if isinstance(call, Iterator) else call


async def result_of(call):
    if isinstance(call, AsyncIterator):
        return [each async for each in call]
    return await call if inspect.isawaitable(call) else blocking_result_of(call)
