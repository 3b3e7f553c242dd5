"""Transactions of gRPC callers over several groups are done with their own logins, by a few clerks that stay
open.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.client.watches.manager import Change, Reset
from shardkv.gateway.clerks import Gateway
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.local_dialer import CertificateLogin, LocalDialer
from shardkv.gateway.logins import IDLE_SECONDS
from shardkv.gateway.principal import PRINCIPAL, Principal
from shardkv.wire.calls import Unreachable, parse_reply
from shardkv.wire.kv.frames import APPEND, Limits, Status
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.watches import (
    WATCHER_BYTES,
    Poll,
    WatchCursor,
    WatchSegment,
    WatchUpdate,
    pack_poll,
    unpack_updates,
)
from shardkv.wire.security.auth import AllowAll, Login
from tests.client.one_group import OneGroup
from tests.helpers.runners import run_with
from tests.sim.loop import run


class Scene:
    """A gateway whose clerks all talk to one group, and the logins that they use."""

    def __init__(self, max_logins: int) -> None:
        self.group, self.open = OneGroup(), list[str]()
        self.gateway = Gateway(["c:1"], Limits(), self._dialer, max_logins=max_logins)

    def _dialer(self, login: Login | None) -> OneGroup:
        scene, name = self, login.name if login is not None else "nobody"

        class Dialer(OneGroup):
            async def call(self, *call: Any) -> bytes:
                return await scene.group.call(*call)

            async def close(self) -> None:
                scene.open.remove(name)

        self.open.append(name)
        return Dialer()

    async def transact(self, user: str, login: Login | None) -> int:
        """Call as that user. Without a login, the caller has shown a certificate."""
        PRINCIPAL.set(Principal(user, login))
        body = Body(writes=((APPEND, b"k", b"x"),))
        return (await self.gateway.transact(body, None, 5.0))[0]


def run_scenario(scenario: Callable[[Scene], Coroutine[Any, Any, None]], max_logins: int = 2) -> None:
    async def main() -> None:
        scene = Scene(max_logins)
        await scenario(scene)
        await scene.gateway.close()
        assert not scene.open

    run(main())


@run_with(run_scenario)
async def test_the_clerks_of_the_last_callers_stay_open_until_they_are_idle(scene: Scene) -> None:
    for name in "abacab":
        assert await scene.transact(name, Login(name, "token")) == Status.OK
    assert scene.open == ["a", "b"]
    assert scene.group.value(b"k") == b"x" * 6
    assert await scene.gateway.forwarder.call(Principal("c", Login("c", "t")), 1, "g:1", "ctl.changes", b"", 5)
    await asyncio.sleep(IDLE_SECONDS - 1)
    await scene.transact("a", Login("a", "token"))
    assert scene.open == ["a", "b", "c"]
    await asyncio.sleep(2)
    assert scene.open == ["a"]


@run_with(run_scenario)
async def test_a_user_without_a_clerk_is_served_while_the_controllers_are_down(scene: Scene) -> None:
    await scene.transact("a", Login("a", "token"))
    await asyncio.sleep(IDLE_SECONDS + 1)
    serve = scene.group.call

    async def call(address: str, method: str, *rest: Any) -> bytes:
        if method.startswith("ctl."):
            raise Unreachable("it is down")
        return await serve(address, method, *rest)

    scene.group.call = call
    for name in "abc":
        assert await scene.transact(name, Login(name, "token")) == Status.OK


@run_with(run_scenario, max_logins=1)
async def test_no_clerk_is_closed_while_it_is_in_use(scene: Scene) -> None:
    scene.group.gate.clear()
    first = asyncio.create_task(scene.transact("a", Login("a", "token")))
    await asyncio.sleep(0.1)
    with pytest.raises(CallFailed, match="already acting for 1 users") as busy:
        await scene.transact("b", Login("b", "token"))
    assert busy.value.code is ErrorCode.BUSY
    scene.group.gate.set()
    assert await first == Status.OK


@run_with(run_scenario)
async def test_a_gateway_cannot_act_for_a_caller_with_only_a_certificate(scene: Scene) -> None:
    with pytest.raises(CallFailed, match="or send a token as well") as denied:
        await scene.transact("a", None)
    assert denied.value.code is ErrorCode.DENIED
    assert await scene.transact("", None) == Status.OK, "this is allowed without access control"


def test_a_watcher_with_only_a_certificate_gets_the_keys_of_the_group_that_it_calls() -> None:
    groups = {f"g:{gid}": OneGroup(gid=gid, cuts=[b"m"]) for gid in (1, 2)}
    here = groups["g:1"]

    class All(OneGroup):
        async def call(self, address: str, *call: Any) -> bytes:
            return await groups.get(address, here).call(address, *call)

    def dialer(login: Login | None) -> LocalDialer:
        assert login is not None and (login.name, login.token) == ("app", "")
        return LocalDialer("app", All(), lambda: ["g:1"], lambda *call: here.call("g:1", *call, 5), AllowAll())

    async def main() -> None:
        gateway = Gateway(["c:1"], Limits(), dialer)
        PRINCIPAL.set(Principal("app"))
        async with AsyncShardClerk(["c:1"], dialer=All()) as clerk:
            changes = gateway.watch(b"a", b"b", "")
            assert isinstance(await anext(changes), Reset)
            await clerk.put("a1", "x")
            change = await anext(changes)
            assert isinstance(change, Change) and change.value == b"x"
            await changes.aclose()
        with pytest.raises(CallFailed, match="watch these keys at g:2, or send a token") as denied:
            await anext(gateway.watch(b"n", b"o", ""))
        assert denied.value.code is ErrorCode.DENIED
        # A watcher with a position from another group starts afresh, since the keys may be here now.
        other = pack_poll(
            Poll(bytes(WATCHER_BYTES), 0, [WatchSegment(((b"a", b"b"),), WatchCursor(1, 5, 1), 2)])
        )
        answered = await dialer(CertificateLogin("app", "")).call("g:2", "kv.watch", other, 5)
        assert unpack_updates(parse_reply(answered)[1]) == [WatchUpdate([], is_lost=True)]
        here.is_stalled = True
        with pytest.raises(CallFailed, match="watch again at another one") as stalled:
            await anext(gateway.watch(b"a", b"b", ""))
        assert stalled.value.code is ErrorCode.NOT_REACHABLE
        await gateway.close()

    run(main())
