"""A client that has seen a recovered cluster rejects the replicas that it has abandoned."""

from random import Random

import pytest

from shardkv.wire.calls import HandshakeFailed, Unreachable
from shardkv.wire.rpc.abandoned_replicas import PREFIX, AbandonedReplicas, announcement_of
from shardkv.wire.rpc.dialer import Connection, TcpDialer
from shardkv.wire.security.auth import Member
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire.founded_controllers import call, dialer_and_servers
from tests.wire.streams import A, node, run_scenario


def recover(survivor):
    survivor.greeter.member = Member(A.cluster, A.group, A.replica + 1)
    survivor.greeter.announcement = lambda: announcement_of([(A.group, A.replica)])


@run_with(run_scenario)
async def test_a_client_and_its_clones_leave_an_abandoned_replica_and_do_not_return():
    async with dialer_and_servers(1, 1, 2, 0) as (dialer, survivor, old, other_cluster, by_hand):
        recover(survivor)
        for server in (old, survivor, other_cluster, by_hand):
            await call(dialer, server)
        with pytest.raises(Unreachable):  # Its earlier stream is closed.
            await call(dialer, old)
        clone = dialer.clone()
        with pytest.raises(HandshakeFailed, match="has abandoned"):
            await call(clone, old)
        with pytest.raises(Unreachable, match="has abandoned"):
            await clone.open_blocking(old.address)
        (await clone.open_blocking(survivor.address)).close()
        await clone.close()


@run_with(run_scenario)
async def test_a_process_of_the_cluster_ignores_announcements():
    async with dialer_and_servers(1, 1) as (_, survivor, old):
        recover(survivor)
        dialer = TcpDialer(login=node())
        for server in (survivor, old):
            assert (await call(dialer, server))[0] == 0
        await dialer.close()


@pytest.mark.parametrize("login", [None, node()], ids=["anonymous", "secret"])
@run_with(run_scenario)
async def test_only_a_stream_with_calls_gets_the_announcement_and_only_once(*, login):
    """Raft's streams have no calls, and Raft would take the announcement for a corrupt batch."""
    async with dialer_and_servers(1) as (_, survivor):
        recover(survivor)
        messages = []
        connection = Connection(survivor.address, str, lambda: None, None, login, None, messages.append)
        connection.keep_open()
        await eventually(lambda: survivor.streams and survivor.streams[0].caller.address != "?")
        survivor.streams[0].send_message("", b"batch")
        await eventually(lambda: messages)
        assert messages == [b"batch"]
        for _ in range(2):
            await connection.call("echo", b"", 10.0)
            assert messages == [b"batch", survivor.greeter.announcement()]
        await connection.close()


def rejected(known, founding=1):
    candidates = [(group, replica) for group in range(3) for replica in range(1, 7)]
    return [each for each in candidates if known.contains(founding, Member("c", *each))]


def test_a_later_recovery_extends_the_list_and_a_rival_or_outdated_one_changes_nothing():
    known = AbandonedReplicas()
    for replicas in ([(0, 2), (0, 3)], [(0, 1), (0, 3)], [(0, 2)]):
        known.learn(1, announcement_of(replicas))
        assert rejected(known) == [(0, 2), (0, 3)]
    known.learn(1, announcement_of([(0, 1), (0, 2), (0, 3), (1, 5)]))
    assert rejected(known) == [(0, 1), (0, 2), (0, 3), (1, 5)]


def test_empty_and_malformed_announcements_and_those_without_a_founding_change_nothing():
    known, rng = AbandonedReplicas(), Random(1)
    assert announcement_of([]) == b""
    known.learn(0, announcement_of([(0, 2)]))
    known.learn(1, announcement_of([(0, 2)]) + b"\0")
    for size in range(100):
        known.learn(1, PREFIX + rng.randbytes(size))
    assert not rejected(known) and not rejected(known, founding=0)


# ---- After the operator has gone back to the old replicas


def reinstate(old):
    old.greeter.is_reinstated = lambda: True


@run_with(run_scenario)
async def test_a_client_of_reinstated_controllers_rejects_the_former_survivor_until_they_are_gone():
    async with dialer_and_servers(1, 1) as (dialer, survivor, old):
        recover(survivor)
        reinstate(old)
        await call(dialer, old)
        dialer.adopt_founding(old.address)
        with pytest.raises(Unreachable, match="`reinstated` has overridden"):
            await call(dialer, survivor)
        await call(dialer, old)

        # The same announcement may now come from a later recovery.
        await dialer.disconnect_if_idle(old.address)
        await dialer.disconnect_if_idle(survivor.address)
        await call(dialer, survivor)
        await call(dialer, old)


@run_with(run_scenario)
async def test_a_reinstated_replica_without_a_current_reply_keeps_no_client_from_a_later_recovery():
    async with dialer_and_servers(1, 1) as (dialer, survivor, old):
        recover(survivor)
        reinstate(old)
        for server in (old, survivor, old):
            await call(dialer, server)


@run_with(run_scenario)
async def test_a_client_of_the_recovered_cluster_rejects_a_reinstated_replica_too():
    async with dialer_and_servers(1, 1) as (dialer, survivor, old):
        recover(survivor)
        reinstate(old)
        await call(dialer, survivor)
        with pytest.raises(HandshakeFailed, match="restart this client"):
            await call(dialer, old)
