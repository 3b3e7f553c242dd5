"""Dialers and clerks whose logins the groups know, and which the faults can cut off or pause."""

from random import Random
from typing import Any

from shardkv.client import AsyncShardClerk
from shardkv.wire.security.auth import Login
from tests.sim.environment.network import SimDialer
from tests.sim.loop import Host
from tests.sim.shared.access import User
from tests.sim.world import World


def dialer_for(world: World, host: Host, login: Login | None) -> SimDialer:
    """Each login of a process has an address of its own, by which the groups know it."""
    address = f"{login.name if login else 'anonymous'}@{host.name}"
    world.entrance.logins[address] = login
    world.clerk_hosts[address] = host
    return SimDialer(world.network, address, host)


def clerk_for(world: World, user: User, name: str, timeout: float, kind=AsyncShardClerk) -> tuple[Any, Host]:
    """A clerk in a process of its own."""
    host = Host(name)
    dialer = dialer_for(world, host, user.login)
    clerk = kind(world.controllers, timeout, dialer=dialer, rng=Random(world.rng.random()))
    world.clerks.append(clerk)
    return clerk, host
