"""Gives an add-on the administration of a simulated cluster."""

from random import Random

from shardkv.shardctrler.client import ControllerClient
from shardkv_ops.admin.api.internal import Administration
from shardkv_ops.admin.session import Session
from tests.sim.environment.network import SimDialer


def administration(world, address, timeout, seed=1):
    """Connect from a machine of its own at `address`. A session's own client would not be deterministic."""
    dialer = SimDialer(world.network, address)
    session = Session(tuple(world.controllers), dialer)
    session.controller = ControllerClient(world.controllers, dialer, Random(seed))
    return Administration(session, timeout)
