"""The part of `internal.py` that every command needs. It is apart because it imports no feature."""

from shardkv.client._sync.driver import Driver
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.interface import Dialer


def dialer_of(clerk: Driver) -> Dialer:
    """The dialer of a blocking clerk. Use it only on the clerks' event loop."""
    assert clerk._dialer is not None, "the constructor creates it"
    return clerk._dialer


def controller_of(clerk: Driver) -> ControllerClient:
    """A blocking clerk's client of the controllers. Configure it only before the clerk's first call."""
    return clerk._core._controller
