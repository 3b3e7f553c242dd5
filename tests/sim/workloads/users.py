"""Users that lose permissions, and calls that go straight to one replica with what they have lost."""

from contextlib import suppress
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.calls import Code, Unreachable, parse_reply
from shardkv.wire.kv import frames
from shardkv.wire.security.auth import Login
from shardkv.wire.security.secrets import Verifier
from tests.sim.environment.network import SimDialer
from tests.sim.processes import Process
from tests.sim.world import World

ADMIN_SECONDS = 10.0
CALL_SECONDS = 1.0


def dialer_of(world: World, login: Login | None) -> SimDialer:
    address = f"user-{len(world.logins)}:1"
    world.logins[address] = login
    return SimDialer(world.network, address)


def clerk_of(world: World, login: Login | None, timeout: float = 60.0) -> AsyncShardClerk:
    rng = Random(world.rng.random())
    world.clerks.append(AsyncShardClerk(world.controllers, timeout, dialer=dialer_of(world, login), rng=rng))
    return world.clerks[-1]


async def change(world: World, **operation: object) -> bool:
    """Change the accounts, and return whether the command would succeed."""
    await world.controller.admin(pb.AdminRequest(**operation), ADMIN_SECONDS)
    return not world.controller.unconfirmed_groups


async def add_user(world: World, name: str, role: str = "read-write") -> Login:
    login = Login(name, f"token of {name}")
    verifier = Verifier.of(login.token).encode()
    await change(world, set_user=pb.SetUser(name=name, role=role, create=True, verifier=verifier))
    return login


async def enable_access_control(world: World) -> Login:
    root = await add_user(world, "root", "admin")
    assert await change(world, access_control=pb.SetAccessControl(enabled=True))
    return root


async def call_replica(dialer: SimDialer, process: Process, method: str, key: bytes) -> bytes | None:
    """Get or put a key at this replica. Returns the value, which is empty for a put, or None on any failure."""
    if process.server is None:
        return None
    descriptors = process.group.machine.ownership.descriptors.items()
    shard = next((id for id, each in descriptors if each.start <= key and not b"" < each.end <= key), 1)
    if method == "kv.write":
        session = Random(key).randbytes(16)
        section = frames.pack_section(shard, session, 0, bytes([frames.PUT]), [1], [key], [b"written"])
        frame = frames.pack_frame(frames.WRITE, 0, process.group.now_ms(), [section])
    else:
        section = frames.pack_section(shard, bytes(16), 0, bytes([frames.GET]), [], [key], [b""])
        frame = frames.pack_frame(frames.READ, 0, 0, [section])
    with suppress(Unreachable):
        code, body = parse_reply(await dialer.call(process.address, method, frame, CALL_SECONDS))
        if code is Code.OK:
            reply = frames.unpack_reply(body)[1][0]
            return reply.values[0] if reply.statuses == bytes([frames.Status.OK]) else None
    return None
