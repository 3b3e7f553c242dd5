"""The shared test doubles notice when they differ from the real classes."""

import asyncio

import pytest

from tests.doubles import dialer_double, replica_double


def test_a_double_has_no_member_that_the_real_class_lacks():
    with pytest.raises(AssertionError, match="Replica has no attribute leads"):
        replica_double(leads=True)


def test_a_method_has_the_real_signature():
    dialer = dialer_double(lambda *_: b"reply")
    assert asyncio.run(dialer.call("a:1", "status", b"", 1.0)) == b"reply"
    with pytest.raises(TypeError, match="timeout"):
        asyncio.run(dialer.call("a:1", "status", b""))
