"""The logins and the readiness of a proxy, in virtual time."""

import asyncio
from collections import Counter
from random import Random
from unittest import mock

import pytest

from shardkv.access.audit import is_access_probe
from shardkv.client.errors import PermissionDenied
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import NO_CHANGES, ControllerClient, addresses_request
from shardkv.shardctrler.cluster_probe import ClusterProbe, Verdict
from shardkv.wire.calls import WRONG_LOGIN, Code, Unreachable, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.auth import Caller, Login
from shardkv_addons.proxy.clerk import LoginClerk
from shardkv_addons.proxy.logins import OPTIONS, Logins, NotVerified
from shardkv_addons.proxy.readiness import Readiness
from tests.client.one_group import OneGroup
from tests.doubles import dialer_double
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run

CONTROLLER, REPLICA = "c:1", "g:1"


class UserDialer(Dialer):
    def __init__(self, scene, login):
        self.scene, self.name = scene, login.name if login else ""
        scene.open.add(self)

    async def call(self, address, method, payload, timeout):
        self.scene.calls[self.name] += 1
        await asyncio.sleep(0.001)
        if address in self.scene.silent:
            await asyncio.sleep(timeout)
            raise Unreachable("no reply")
        if self.name in self.scene.invalid:
            return reject(Code.DENIED, WRONG_LOGIN)
        return await self.scene.group.call(address, method, payload, timeout)

    async def close(self):
        self.scene.open.discard(self)


class Scene:
    def __init__(self, descriptors):
        self.group, self.calls = OneGroup(), Counter()
        self.open, self.silent, self.invalid = set(), set(), {""}
        probe = ClusterProbe([CONTROLLER])
        self.readiness = Readiness(probe, lambda: UserDialer(self, None))
        self.logins = Logins(
            lambda login: UserDialer(self, login),
            lambda dialer: LoginClerk([CONTROLLER], dialer=dialer),
            probe,
            descriptors,
        )

    async def log_in(self, name):
        return await self.logins.log_in(Login(str(name), "token") if name != "" else None, 4.0)

    async def visit(self, *names):
        clerks = []
        for name in names:
            clerks.append(await self.log_in(name))
            self.logins.release(clerks[-1])
        return clerks


def in_scene(descriptors=4000):
    def decorate(scenario):
        async def main():
            scene = Scene(descriptors)
            sweeping = asyncio.create_task(scene.logins.sweep_forever())
            await scenario(scene)
            assert sweeping.cancel()
            await scene.logins.close()
            assert not scene.open

        def test():
            run(main())

        return test

    return decorate


@pytest.mark.costly
@in_scene()
async def test_1000_users_keep_their_clerks_until_the_descriptors_run_out(scene):
    clerks = await scene.visit(*range(1000))
    assert await scene.visit(0) == clerks[:1]
    await scene.visit("one-more")
    assert len(scene.logins) == 1000
    assert await scene.visit(0, 2) == [clerks[0], clerks[2]]
    assert await scene.visit(1) != [clerks[1]]


@in_scene()
async def test_users_who_log_in_at_once_learn_the_limits_only_once(scene):
    with mock.patch.object(LoginClerk, "limits", autospec=True, side_effect=LoginClerk.limits) as learn:
        await asyncio.gather(*map(scene.visit, range(10)))
    assert learn.call_count == 1


@in_scene()
async def test_idle_clerks_are_closed_after_ten_minutes_except_the_latest(scene):
    held = await scene.log_in("held")
    await scene.visit("held", *range(20))
    await asyncio.sleep(595)
    assert len(scene.open) == 21
    await asyncio.sleep(10)
    assert {each.name for each in scene.open} == {"held", *map(str, range(4, 20))}
    assert await held.get("k") is None


@in_scene(descriptors=0)
async def test_wrong_and_unverified_logins_displace_no_user(scene):
    users = range(OPTIONS.min_idle)
    clerks = await scene.visit(*users)
    scene.invalid.add("wrong")
    assert await scene.log_in("wrong") is None
    scene.silent = {CONTROLLER, REPLICA}
    with pytest.raises(NotVerified):
        await scene.log_in("new")
    unverified = scene.logins.acquire(Login("new", "token"))
    assert not unverified.verified_user and scene.logins.acquire_verified(unverified.acts_for) is None
    scene.logins.release(unverified)
    assert await scene.visit(*users) == clerks
    assert await scene.log_in("wrong") is None
    assert len(scene.logins) == len(users)


@in_scene()
async def test_a_group_verifies_and_serves_a_new_user_without_the_controllers(scene):
    await scene.visit("first")
    await asyncio.sleep(60)
    scene.silent = {CONTROLLER}
    clerk = await scene.log_in("second")
    await clerk.put("k", "v", timeout=1)
    assert clerk.verified_user == "second" and await scene.log_in("") is None


@in_scene()
async def test_a_replaced_token_is_not_retried_although_a_connection_holds_it(scene):
    clerks = [await scene.log_in("held"), *await scene.visit("idle")]
    await asyncio.sleep(5)
    scene.invalid |= {"held", "idle"}
    await asyncio.sleep(40)
    assert all(clerk.is_rejected for clerk in clerks) and not scene.open
    scene.calls.clear()
    await asyncio.sleep(100)
    scene.logins.release(clerks[0])
    assert not scene.calls


@in_scene()
async def test_a_login_fails_from_the_moment_of_its_removal(scene):
    await scene.visit("ada")
    scene.invalid.add("ada")
    assert await scene.log_in("ada") is None


@in_scene()
async def test_a_confirmation_needs_a_check_that_began_later_and_shares_it(scene):
    login = (await scene.log_in("ada")).acts_for
    with mock.patch.object(ClusterProbe, "ask", autospec=True, side_effect=ClusterProbe.ask) as ask:
        first = asyncio.create_task(scene.logins.confirm(login))
        await asyncio.sleep(0.0005)
        assert all(await asyncio.gather(first, *(scene.logins.confirm(login) for _ in range(50))))
    assert ask.call_count == 2
    scene.silent = {CONTROLLER, REPLICA}
    assert not await scene.logins.confirm(login)


@in_scene()
async def test_logins_stay_fast_without_the_controllers(scene):
    await scene.visit("ada")
    scene.silent = {CONTROLLER}
    await scene.visit("ada")
    async with asyncio.timeout(0.1):
        await scene.visit(*["ada"] * 10)


@in_scene()
async def test_concurrent_and_recent_callers_share_a_rejection(scene):
    for name, seconds in (("wrong", 5), ("", 1)):
        scene.invalid = {name}
        assert await asyncio.gather(*(scene.log_in(name) for _ in range(5))) == [None] * 5
        scene.invalid.clear()
        await asyncio.sleep(seconds - 0.1)
        assert await scene.log_in(name) is None and scene.calls[name] == 1
        await asyncio.sleep(0.2)
        assert await scene.log_in(name) is not None


@in_scene()
async def test_a_new_user_casts_doubt_on_access_without_a_login(scene):
    scene.invalid.clear()
    (anonymous,) = await scene.visit("")
    assert not anonymous.needs_check
    await scene.visit("root")
    assert anonymous.needs_check


@in_scene()
async def test_a_proxy_is_ready_while_any_server_replies(scene):
    await scene.visit("first")
    assert all([await scene.readiness.check() for _ in range(5)]) and scene.calls[""] == 1
    for scene.silent in ({CONTROLLER}, {CONTROLLER, REPLICA}, {REPLICA}):
        await asyncio.sleep(1.1)
        async with asyncio.timeout(5):
            assert await scene.readiness.check() == (len(scene.silent) == 1)


def test_only_the_probe_of_a_caller_without_a_login_is_left_out_of_the_audit_log():
    probe = addresses_request(20, ["c:1"]).SerializeToString()
    assert is_access_probe(Caller(), "ctl.changes", probe)
    assert not is_access_probe(Caller(user="ada"), "ctl.changes", probe)
    assert not is_access_probe(Caller(), "ctl.query", probe)
    assert not is_access_probe(Caller(), "ctl.changes", b"\xff")
    for fields in ({}, {"limit": 1, "with_users": True}):
        other = pb.ChangesRequest(since=NO_CHANGES, **fields)
        assert not is_access_probe(Caller(), "ctl.changes", other.SerializeToString())


@in_scene()
async def test_a_denial_prompts_a_check_only_if_the_login_may_be_its_cause(scene):
    scene.invalid.clear()
    user, anonymous = await scene.visit("ada", "")
    user.on_denied("user ada may only read")
    anonymous.on_denied("this cluster needs a login")
    assert anonymous.needs_check and not user.needs_check
    user.on_denied(WRONG_LOGIN)
    assert user.needs_check


@in_virtual_time
async def test_a_probe_leaves_a_controller_that_is_cut_off_from_its_leader():
    async def call(address, *_):
        return ok_reply(b"") if address == CONTROLLER else reject(Code.DENIED, WRONG_LOGIN)

    dialer = dialer_double(call)
    probe = ClusterProbe(["stale:1", CONTROLLER])
    await probe.ask(dialer)
    probe.shard_map.source = ControllerClient([CONTROLLER], dialer, Random(0))
    assert await probe.ask(dialer) is Verdict.ACCEPTED


@in_scene()
async def test_commands_share_a_check_for_writes_and_only_a_denial_fails_them(scene):
    clerk = await scene.log_in("ada")
    for answer in ("", asyncio.Event().wait):  # The second never replies.

        async def write_denial(dialer, answer=answer):
            return answer and await answer()

        with mock.patch.object(ClusterProbe, "write_denial", side_effect=write_denial) as probe:
            await asyncio.gather(*(scene.logins.check_may_write(clerk) for _ in range(3)))
        assert probe.call_count == 1
        await asyncio.sleep(2 * OPTIONS.cache_seconds)
    scene.invalid.add("ada")
    for _ in range(2):
        with pytest.raises(PermissionDenied):
            await scene.logins.check_may_write(clerk)
    await scene.logins.confirm(clerk.acts_for)
    await scene.logins.check_may_write(clerk)  # The login is rejected, and has no dialer any more.


async def iterations_for(calls):
    """The number of the event loop's iterations until all calls have ended, and their results."""
    results, iterations = asyncio.gather(*calls, return_exceptions=True), 0
    while not results.done():
        await asyncio.sleep(0)
        iterations += 1
    return iterations, results.result()


@pytest.mark.parametrize("denial", ["", "this user may only read"])
def test_a_crowd_of_writers_passes_one_check_together(denial):
    @in_scene()
    async def scenario(scene):
        async def write_denial(dialer):
            await asyncio.sleep(0)
            return denial

        clerk = await scene.log_in("ada")
        with mock.patch.object(ClusterProbe, "write_denial", side_effect=write_denial) as probe:
            iterations, results = await iterations_for(scene.logins.check_may_write(clerk) for _ in range(1000))
        assert probe.call_count == 1 and iterations < 20
        assert {str(result or "") for result in results} == {denial}

    scenario()


@in_scene()
async def test_a_crowd_of_logins_passes_one_check_together(scene):
    async def ask(dialer):
        await asyncio.sleep(0)
        return Verdict.ACCEPTED

    clerk = await scene.log_in("ada")
    with mock.patch.object(ClusterProbe, "ask", side_effect=ask) as probe:
        iterations, results = await iterations_for(scene.logins.confirm(clerk.acts_for) for _ in range(1000))
    assert probe.call_count == 1 and iterations < 20 and set(results) == {True}


@in_scene()
async def test_a_check_goes_on_for_its_other_callers_and_ends_with_the_last(scene):
    ended = []

    async def ask(dialer):
        try:
            await asyncio.sleep(0.5)
            return Verdict.ACCEPTED
        finally:
            ended.append(round(loop.time() - began, 1))

    login, loop = (await scene.log_in("ada")).acts_for, asyncio.get_running_loop()
    with mock.patch.object(ClusterProbe, "ask", side_effect=ask):
        began = loop.time()
        confirm = scene.logins.confirm
        assert await asyncio.gather(confirm(login, 0.1), confirm(login, 1.0)) == [False, True]
        assert await asyncio.gather(confirm(login, 0.1), confirm(login, 0.2)) == [False, False]
    assert ended == [0.5, 0.7]
    assert not scene.logins._checks._latest and not scene.logins._checks._waiters
