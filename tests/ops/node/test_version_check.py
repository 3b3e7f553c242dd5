"""A replica refuses to start beside a member from which there is no rolling upgrade."""

import asyncio
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.kv.features import MIN_LEVEL
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.process.directory.identity import CannotStart, Identity
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving import version_check
from tests.doubles import dialer_double
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time

FOUNDER = ProcessOptions(1, ("a:1", "b:1", "c:1"), Path("data"), "cluster", gid=1, controllers=("c:1",))
LATER_MEMBER = replace(FOUNDER, replica=4, peers=(), joins_as="d:1")


def running(version, level=MIN_LEVEL):
    return ok_reply(ReplicaStatus(version=version, knows_level=level).encode())


async def check(reply_of_c, options=FOUNDER, level=0):
    """Run the check. The member at c:1 sends this reply or raises this error, and hangs if it is None."""

    async def call(address, method, payload, timeout):
        if address != "c:1":
            return running("0.18.0")
        if isinstance(reply_of_c, Exception):
            raise reply_of_c
        return reply_of_c or await asyncio.Event().wait()

    dialer = dialer_double(call)
    dialer.close = mock.AsyncMock()
    directory = SimDisk(Random(1)).open()
    await directory.replace(IDENTITY, replace(Identity.new(options, Random(1)), level=level).encode())
    with mock.patch.object(version_check, "TcpDialer", return_value=dialer):
        await version_check.check_member_versions(directory, options, None, Secrets(()))


@pytest.mark.parametrize("reply", [running("0.17.0"), running("0.2.0", 0), running(""), running("0.18.0", 9)])
@pytest.mark.parametrize("options", [FOUNDER, replace(FOUNDER, gid=0), replace(LATER_MEMBER, gid=0)])
@in_virtual_time
async def test_an_older_member_is_named_with_the_remedy(options, reply):
    with pytest.raises(CannotStart, match=r"c:1 runs a version before 0\.18.*stop all of them"):
        await check(reply, options)


@pytest.mark.parametrize(
    "reply",
    [
        running("0.18.0"),
        running("0.19.0.dev0"),
        running("1.0"),
        reject(Code.RETRY, ""),
        Unreachable("down"),
        None,
    ],
)
@in_virtual_time
async def test_a_recent_starting_or_dead_member_does_not_prevent_the_start(reply):
    await check(reply)
    assert asyncio.get_running_loop().time() < version_check.TIMEOUT_SECONDS + 0.1


@in_virtual_time
async def test_no_member_is_asked_above_the_minimum_level():
    await check(running("0.16.0"), level=MIN_LEVEL + 1)
    with pytest.raises(CannotStart):
        await check(running("0.16.0"), level=MIN_LEVEL)


@in_virtual_time
async def test_a_later_member_finds_the_others_in_the_map_if_the_controllers_reply():
    config = SimpleNamespace(groups={1: SimpleNamespace(addresses=("b:1", "c:1", "d:1"))})
    with mock.patch.object(ControllerClient, "query", side_effect=[config, ControllerUnavailable("down")]):
        with pytest.raises(CannotStart, match="c:1"):
            await check(running("0.16.0"), LATER_MEMBER)
        await check(running("0.16.0"), LATER_MEMBER)
