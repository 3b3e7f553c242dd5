"""Commands that read before they write share a transaction when they wait for the same key."""

import asyncio
from unittest import mock

import pytest

from shardkv.client.errors import OutcomeUnknown, OutOfSpace
from shardkv_addons.resp import transaction
from shardkv_addons.resp.commands import scripts
from shardkv_addons.resp.dispatch import work_of
from shardkv_addons.resp.multi import KEPT_WORK_BYTES
from shardkv_addons.resp.transaction import MAX_WRITES_OF_KEY
from tests.addons.resp.concurrency import alongside, spread
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import (
    SimulatedProxy,
    intercept_commits,
    kind_of,
    multi,
    now,
    record_commits,
    start_proxy,
)
from tests.helpers.cases import cases
from tests.sim.cluster.entrance import Entrance
from tests.sim.shared.access import GUEST, READER, access_control
from tests.sim.shared.logins import clerk_for
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

ADD = [["INCRBYFLOAT", "a", 1]]
SCRIPTS = {b"django-redis": scripts._count_if_present, b"limits": scripts._acquire_in_window}
PATTERNS = {
    "MULTI": multi(["INCR", "a"], ["EXPIRE", "a", 3600, "NX"]),
    "limits": [["EVALSHA", "limits", 2, "previous", "a", 10**9, 3600, 1]],
    "INCRBYFLOAT": ADD,
    "GETSET": [["GETSET", "a", 1]],
    "django-redis": [["EVALSHA", "django-redis", 1, "a", 1]],
}
ONE_GROUP = {"groups": [1], "shards": 1, "controllers": 1}
TWO_GROUPS = {"shards": 1, "controllers": 1, "replicas": 1}


async def at_once(proxy, requests):
    """Send each request over its own connection, in this order. Returns the last reply of each."""
    replies = await asyncio.gather(*(proxy.connect().pipeline(commands) for commands in requests))
    return [each[-1] for each in replies]


def evict(client):
    client.inbound.close_reason = "evicted"
    client.connection.connection_lost(None)


async def lose_majority(world, proxy, gid):
    """The group's leader still accepts writes for a while, so the proxy cannot know that they will fail."""
    await proxy.connect()("MSET", "b", 1, "z", 1)
    await asyncio.sleep(1)
    leader = await world.leader(gid)
    for follower in [each for each in world.of(gid) if each is not leader]:
        world.kill(follower)


async def rate_of(proxy, commands, connections, rounds):
    async def repeat(client):
        for _ in range(rounds):
            assert kind_of((await client.pipeline(commands))[-1]) == "OK"
            await asyncio.sleep(0.0002)  # The round trip between the client and the proxy.

    began = now()
    await asyncio.gather(*(repeat(proxy.connect()) for _ in range(connections)))
    return connections * rounds / (now() - began)


@pytest.mark.parametrize("pattern", cases(list(PATTERNS), fast=2))
def test_a_hot_key_has_a_third_of_the_rate_of_plain_writes_and_does_not_collapse(pattern, monkeypatch):
    monkeypatch.setattr(scripts, "_loaded", SCRIPTS)

    @in_world(**ONE_GROUP)
    async def scenario(world):
        proxy = await start_proxy(world)
        plain = await rate_of(proxy, [["SET", "a", 1]], 100, 20)
        commits = record_commits(proxy)
        with_100 = await rate_of(proxy, PATTERNS[pattern], 100, 20)
        assert len(commits) <= 2000 / 50
        with_3000 = await rate_of(proxy, PATTERNS[pattern], 3000, 1)
        assert with_100 > plain / 3 and with_3000 > with_100 / 2
        assert await proxy.connect()("GET", "a") == (b"1" if pattern == "GETSET" else b"5001")

    scenario()


@in_world(**ONE_GROUP)
async def test_a_lone_command_takes_one_read_and_one_commit(world):
    proxy = await start_proxy(world)
    client, served = proxy.connect(), sum(proxy.clerk.answered_by_group().values())
    for _ in range(5):
        await client("RENAME", "a", "b")
        await client("RENAME", "b", "a")
    assert sum(proxy.clerk.answered_by_group().values()) - served == 20
    assert not proxy.clerk._queues._lone_ends and not proxy.clerk._queues._queues


@in_world(**ONE_GROUP)
async def test_commands_take_effect_in_their_order_of_arrival(world):
    proxy = await start_proxy(world)
    commits, count = record_commits(proxy), 1 + MAX_WRITES_OF_KEY + 1
    replies = await at_once(proxy, [[["GETSET", "a", number + 1]] for number in range(count)])
    assert replies == [b"%d" % number for number in range(count)]
    assert len(commits) == 3
    await asyncio.sleep(0)
    assert not proxy.clerk._queues._lone_ends and not proxy.clerk._queues._queues


@in_world(**ONE_GROUP)
async def test_commands_with_keys_of_their_own_share_commits_up_to_a_limit(world):
    proxy = await start_proxy(world)
    commits = record_commits(proxy)
    requests = [multi(*ADD, *(["GETSET", f"{number}-{key}", 1] for key in "abc")) for number in range(400)]
    replies = await at_once(proxy, requests)
    assert replies == [[b"%d" % (number + 1), None, None, None] for number in range(400)]
    assert [len(body.keys) for body in commits] == [
        4,
        1 + 3 * MAX_WRITES_OF_KEY,
        1 + 3 * (399 - MAX_WRITES_OF_KEY),
    ]


@in_world(**ONE_GROUP)
async def test_a_burst_of_wide_transactions_that_renew_one_ttl_ends_in_time_over_a_distant_link(world):
    proxy = await start_proxy(world)
    world.network.distance = lambda source, target: 0.005
    requests = [
        multi(["GETEX", "a", "EX", 100], *(["SET", f"{number}-{key}", 1] for key in range(20)))
        for number in range(500)
    ]
    assert await at_once(proxy, requests) == [[b"0", *["+OK"] * 20]] * 500


@in_world(**ONE_GROUP)
async def test_commands_that_only_read_a_common_key_do_not_wait_for_each_other(world):
    proxy = await start_proxy(world)
    commits = record_commits(proxy)
    replies = await at_once(proxy, [multi(["GET", "a"], ["INCR", f"own{number}"]) for number in range(5)])
    assert replies == [[b"0", 1]] * 5 and len(commits) == 5


@pytest.mark.parametrize("name", ["COPY", "once"])
@in_world(**ONE_GROUP, replicas=1)
async def test_a_copy_or_a_deduplicated_transaction_does_not_wait_at_a_key_that_it_only_reads(world, *, name):
    def request(number):
        if name == "COPY":
            return [["COPY", "a", f"own{number}"]]
        return multi(["ECHO", f"once:{number}"], ["GET", "a"], ["INCR", f"own{number}"])

    proxy = await start_proxy(world)
    commits = record_commits(proxy)
    assert set(map(kind_of, await at_once(proxy, map(request, range(5))))) == {"OK"}
    assert len(commits) == 5


@in_world(**ONE_GROUP, replicas=1)
async def test_deduplicated_transactions_share_a_commit_at_a_key_that_they_write(world):
    proxy = await start_proxy(world)
    commits = record_commits(proxy)
    replies = await at_once(proxy, [multi(["ECHO", f"once:{number}"], ["INCR", "a"]) for number in range(5)])
    assert [count for _, count in replies] == [1, 2, 3, 4, 5] and len(commits) == 2


@in_world(**ONE_GROUP)
async def test_two_proxies_and_plain_writes_lose_no_update(world):
    proxies = [await start_proxy(world), await start_proxy(world)]
    plain = rate_of(proxies[0], [["INCR", "a"]], 5, 20)
    await asyncio.gather(plain, *(rate_of(proxy, ADD, 30, 10) for proxy in proxies))
    assert await proxies[0].connect()("GET", "a") == b"700"


@in_world(**ONE_GROUP)
async def test_a_command_that_arrives_during_a_read_does_not_get_its_stale_result(world):
    proxy = await start_proxy(world)
    read_entries, reads, late = proxy.clerk._read_entries, [], []

    async def read_and_write(keys, *arguments):
        found = await read_entries(keys, *arguments)
        reads.extend(keys)
        if keys and len(reads) == 2:  # The first read is that of the lone command.
            await world.clerk().put("0/a", "1", ttl=100)
            late.append(asyncio.create_task(proxy.connect()("PERSIST", "a")))
            await asyncio.sleep(0.001)
        return found

    proxy.clerk._read_entries = read_and_write
    assert await at_once(proxy, [[["PERSIST", "a"]]] * 2) == [0, 0]
    assert await late[0] == 1


@pytest.mark.parametrize("size", [1, KEPT_WORK_BYTES])
@in_world(**ONE_GROUP, replicas=1)
async def test_a_transaction_is_parsed_once_unless_it_is_large_and_its_replies_share_a_packet(world, *, size):
    client = (await start_proxy(world)).connect()
    await client("PING")
    with (
        mock.patch("shardkv_addons.resp.multi.work_of", wraps=work_of) as build,
        mock.patch.object(client, "write", wraps=client.write) as write,
    ):
        replies = await client.pipeline(multi(["INCR", "a"], ["SET", "b", bytes(size)], ["INCR", "a"]))
    assert replies[-1] == [1, "+OK", 2]
    assert (build.call_count, write.call_count) == (3 if size == 1 else 5, 1)


# ---- One command does not fail the others


@pytest.mark.parametrize(
    ("commands", "kind"),
    [
        ([["INCRBYFLOAT", "a", "text"]], "-ERR"),
        (multi(*ADD, ["EXPIRE", "a", 5], ["SET", "b", "text"], ["INCR", "b"]), "-EXECABORT"),
        ([["SETRANGE", "a", 1 << 21, "x"]], "-ERR"),
        (multi(*ADD, ["SET", "b" * 5000, 1]), "-ERR"),
        (multi(*ADD, *(["SET", f"b{number}", bytes(1 << 20)] for number in range(17))), "-ERR"),
    ],
    ids=["argument", "value", "large value", "long key", "large transaction"],
)
@in_world(**ONE_GROUP, replicas=1)
async def test_an_error_undoes_only_its_own_command(world, *, commands, kind):
    proxy = await start_proxy(world)
    replies = await at_once(proxy, [ADD, ADD, commands, ADD])
    assert list(map(kind_of, replies)) == ["OK", "OK", kind, "OK"]
    assert await proxy.connect().pipeline([["GET", "a"], ["TTL", "a"], ["DBSIZE"]]) == [b"3", -1, 1]


def test_a_transaction_takes_no_further_command_once_it_is_large(monkeypatch):
    monkeypatch.setattr(transaction, "MAX_WRITTEN_BYTES", 201)

    @in_world(**ONE_GROUP, replicas=1)
    async def scenario(world):
        proxy = await start_proxy(world)
        commits = record_commits(proxy)
        await at_once(proxy, [multi(*ADD, ["SET", f"b{number}", bytes(100)]) for number in range(6)])
        assert [len(body.keys) - 1 for body in commits] == [1, 2, 2, 1]

    scenario()


@in_world(**ONE_GROUP, replicas=1)
async def test_a_rejected_commit_fails_only_the_commands_that_are_rejected_alone(world):
    proxy = await start_proxy(world)
    send = proxy.clerk._send

    async def accept_only_deletes(make, timeout):
        if any(value for _, _, value in make.args[0].writes):
            raise OutOfSpace("the disk is full")
        return await send(make, timeout)

    intercept_commits(proxy, accept_only_deletes)
    replies = await at_once(proxy, [ADD, [["GETDEL", "a"]], ADD])
    assert list(map(kind_of, replies)) == ["-OOM", "OK", "-OOM"]


@in_world(**ONE_GROUP)
async def test_one_rejected_command_does_not_make_a_crowd_time_out(world):
    proxy = await start_proxy(world)
    send = proxy.clerk._send

    async def enforce_quota(make, timeout):
        if any(key == b"0/full" for _, key, _ in make.args[0].writes):
            raise OutOfSpace("the quota is used up")
        return await send(make, timeout)

    intercept_commits(proxy, enforce_quota)
    crowd = asyncio.ensure_future(at_once(proxy, [*[ADD] * 250, multi(*ADD, ["SET", "full", 1]), *[ADD] * 250]))
    await rate_of(proxy, ADD, 5, 4)  # These arrive while the halves commit, and must join only one of them.
    assert list(map(kind_of, await crowd)) == [*["OK"] * 250, "-OOM", *["OK"] * 250]
    assert await proxy.connect()("GET", "a") == b"520"


@in_world(**ONE_GROUP, replicas=1)
async def test_the_waiting_commands_of_a_closed_clerk_fail_at_once(world):
    proxy = await start_proxy(world)
    crowd = asyncio.ensure_future(at_once(proxy, [ADD] * 5))
    while not proxy.clerk._queues._queues:
        await asyncio.sleep(0)
    began = now()
    await proxy.clerk.close()
    assert list(map(kind_of, await crowd))[1:] == ["-ERR"] * 4 and now() - began < 0.1
    await asyncio.sleep(0)
    assert not proxy.clerk._queues._queues


@pytest.mark.parametrize(
    ("user", "requests", "kinds"),
    [
        (GUEST, [ADD, ADD, multi(*ADD, ["SET", "z", 1]), ADD], "OK OK -NOAUTH OK"),
        (READER, [ADD, [["PERSIST", "a"]], ADD, [["PERSIST", "a"]]], "-NOAUTH OK -NOAUTH OK"),
    ],
)
@in_world(groups=[], shards=1, controllers=1, replicas=1)
async def test_a_forbidden_command_fails_no_other(world, *, user, requests, kinds):
    await world.join(1)
    await world.settle()
    world.entrance = Entrance(access_control(True))
    await world.restart(await world.leader(1))
    proxy = SimulatedProxy(world)
    proxy.clerk, _ = clerk_for(world, user, "proxy:1", 4.0, type(proxy.clerk))
    assert await proxy.connect()("GET", "a") is None
    assert list(map(kind_of, await at_once(proxy, requests))) == kinds.split()


@pytest.mark.parametrize(
    "needs_dead_group", [multi(*ADD, ["GET", "z"]), multi(*ADD, ["SET", "z", 1]), [["RENAME", "a", "z"]]]
)
@in_world(shards=1, controllers=1)
async def test_a_dead_group_delays_only_the_commands_that_need_it(world, *, needs_dead_group):
    await spread(world)
    proxy = await start_proxy(world)
    await lose_majority(world, proxy, 2)
    began, doomed = now(), asyncio.ensure_future(at_once(proxy, [needs_dead_group] * 3))
    while not doomed.done():
        assert await rate_of(proxy, ADD, 3, 1) > 3 / 0.1
        await asyncio.sleep(0.2)
    assert list(map(kind_of, await doomed)) == ["-UNAVAILABLE"] * 3
    assert now() - began < 4.4


@in_world(**TWO_GROUPS)
async def test_a_command_that_finds_nothing_to_write_does_not_need_the_group_of_its_target(world):
    await spread(world)
    client = (await start_proxy(world)).connect()
    await world.crash(await world.leader(2))
    assert await client("COPY", "b", "z", "REPLACE") == 0


@in_world(shards=1, controllers=1)
async def test_a_command_that_waits_for_a_locked_key_fails_no_other(world):
    await spread(world)
    proxy = await start_proxy(world)
    await lose_majority(world, proxy, 2)
    assert kind_of(await proxy.connect()("MSET", "b", 2, "z", 2)) == "-UNKNOWN"
    blocked = multi(*ADD, ["GET", "b"])
    replies = await at_once(proxy, [blocked, ADD, multi(*ADD, ["GET", "b"]), ADD])
    assert list(map(kind_of, replies)) == ["-UNAVAILABLE", "OK", "-UNAVAILABLE", "OK"]
    await world.start_all()


@in_world(**ONE_GROUP, replicas=1)
async def test_commands_with_two_keys_stay_together_while_their_group_restarts(world):
    proxy = await start_proxy(world)
    await world.crash(await world.leader(1))
    crowd = asyncio.ensure_future(at_once(proxy, [multi(*ADD, ["GET", "b"])] * 500))
    await asyncio.sleep(1.5)
    await world.start_all()
    assert set(map(kind_of, await crowd)) == {"OK"}


@in_world(**ONE_GROUP, replicas=1)
async def test_a_shared_write_of_a_watching_connection_aborts_its_transaction(world):
    proxy = await start_proxy(world)
    watcher = proxy.connect()
    await watcher("WATCH", "a")
    commits = record_commits(proxy)
    await asyncio.gather(at_once(proxy, [ADD] * 3), watcher.pipeline(ADD))
    assert (await watcher.pipeline(multi(["GET", "a"])))[-1] == "*-1"
    assert await watcher("GET", "a") == b"4" and len(commits) == 2


# ---- Unknown outcomes and deadlines


@in_world(**ONE_GROUP, replicas=1)
async def test_an_unknown_outcome_is_unknown_for_all_and_is_not_repeated(world):
    proxy = await start_proxy(world)
    commits = record_commits(proxy)
    send = proxy.clerk._send

    async def lose_second_reply(make, timeout):
        outcome = await send(make, timeout)
        if len(commits) == 2:
            raise OutcomeUnknown("the reply was lost")
        return outcome

    intercept_commits(proxy, lose_second_reply)
    assert list(map(kind_of, await at_once(proxy, [ADD] * 4))) == ["OK", *["-UNKNOWN"] * 3]
    assert await proxy.connect()("GET", "a") == b"4"


@pytest.mark.parametrize(
    ("slow_step", "kind", "value"), [("_send", "-UNKNOWN", b"3"), ("_read_entries", "-UNAVAILABLE", b"2")]
)
@in_world(**ONE_GROUP, replicas=1)
async def test_a_command_ends_at_its_own_deadline_while_the_transaction_goes_on(
    world, *, slow_step, kind, value
):
    """The lone command takes 0.4 s. The shared transaction then ends after the second command's deadline."""
    proxy = await start_proxy(world)
    step, delays = getattr(proxy.clerk, slow_step), [0.4, 3.7]

    async def slow(first, *arguments):
        result = await step(first, *arguments)
        await asyncio.sleep(delays.pop(0) if delays and first else 0)
        return result

    setattr(proxy.clerk, slow_step, slow)
    began, early = now(), asyncio.ensure_future(at_once(proxy, [ADD] * 2))
    await asyncio.sleep(0.3)
    late = asyncio.ensure_future(proxy.connect().pipeline(ADD))
    assert list(map(kind_of, await early)) == ["OK", kind]
    assert now() - began == pytest.approx(4.0, abs=0.01)
    assert await late == [value]


@in_world(**ONE_GROUP, replicas=1)
async def test_a_command_that_ends_while_a_later_one_reads_is_not_committed(world):
    """The last command arrives during the first read of the shared transaction, and needs the TTL too."""
    proxy = await start_proxy(world)
    clients = [proxy.connect() for _ in range(3)]
    multi_get, read_entries, reads = proxy.clerk.multi_get, proxy.clerk._read_entries, []

    async def add_command(keys, **options):
        reads.append(keys)
        if len(reads) == 2:
            clients[2].connection.data_received(encode_commands(PATTERNS["MULTI"]))
        return await multi_get(keys, **options)

    async def end_connection(*arguments):
        proxy.clerk._read_entries = read_entries
        evict(clients[1])
        return await read_entries(*arguments)

    proxy.clerk.multi_get, proxy.clerk._read_entries = add_command, end_connection
    clients[0].connection.data_received(encode_commands([["GETSET", "a", 10]]))
    clients[1].connection.data_received(encode_commands(multi(["GET", "a"], ["INCR", "a"])))
    assert (await clients[2].read(4))[-1] == [11, 1]


@pytest.mark.parametrize(("closes_after", "value"), [(0.2, b"103"), (0.3, b"102")])
@pytest.mark.parametrize("conflicting_commit", [1, 2], ids=["alone", "shared"])
@in_world(**ONE_GROUP, replicas=1)
async def test_a_conflict_ends_the_command_of_a_client_that_has_given_up(
    world, *, closes_after, value, conflicting_commit
):
    """The third client stays. The others close their connections during the attempt that has a conflict."""
    proxy = await start_proxy(world)
    commits = record_commits(proxy)
    send = proxy.clerk._send

    async def conflict_once(make, timeout):
        if len(commits) + 1 == conflicting_commit:
            await asyncio.sleep(0.4)
            await world.clerk().incr("0/a", 100)
        return await send(make, timeout)

    intercept_commits(proxy, conflict_once)
    clients = [proxy.connect() for _ in range(3)]
    for client in clients:
        client.connection.data_received(encode_commands(ADD))
    await asyncio.sleep(closes_after)
    clients[0].connection.eof_received()
    clients[1].connection.eof_received()
    await asyncio.sleep(2)
    assert await proxy.connect()("GET", "a") == value  # The one that has had no conflict runs in either case.


@in_world(**ONE_GROUP, replicas=1)
async def test_the_waiting_command_of_an_evicted_connection_does_not_run(world):
    proxy = await start_proxy(world)
    clients = [proxy.connect() for _ in range(3)]
    for client in clients:
        client.connection.data_received(encode_commands(ADD))
    await asyncio.sleep(0)
    evict(clients[1])
    assert await clients[2].read(1) == [b"2"]


@in_world(**TWO_GROUPS)
async def test_a_hot_key_counts_exactly_while_it_moves_and_its_leader_restarts(world):
    await spread(world)
    proxy, kinds = await start_proxy(world), []

    def adder(client):
        async def add():
            kinds.append(kind_of(await client(*ADD[0])))
            await asyncio.sleep(0.02)

        return add

    async def faults():
        await world.move(1, 2)
        await world.settle()
        await world.restart(await world.leader(2))
        await asyncio.sleep(1)

    await alongside([adder(proxy.connect()) for _ in range(10)], faults())
    assert set(kinds) == {"OK"} and int(await proxy.connect()("GET", "a")) == len(kinds)
