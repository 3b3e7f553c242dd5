"""Work queues, as programs use them, in a simulated cluster."""

import asyncio
import logging
import pickle
from contextlib import asynccontextmanager, closing, redirect_stderr, suppress
from datetime import timedelta
from io import StringIO
from unittest import mock

import pytest

from shardkv.client import (
    JSON,
    TEXT,
    BadRequest,
    ClaimLost,
    ClerkClosed,
    DeadlineExceeded,
    DecodeError,
    KeyTooLarge,
    OutcomeUnknown,
    QueueStats,
    TransactionConflict,
    TransactionMisused,
    ValueTooLarge,
)
from shardkv.client.queues import claims, clock, search, store, worker
from shardkv.client.queues.options import JOBS_PER_COMMIT, MAX_TAKE, SEARCH
from tests.helpers.cases import cases
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

TTL = 3.0
# One replica in one group is enough for most of these tests, and costs little CPU.
in_small_world = in_world(groups=(1,), controllers=1, replicas=1)


def payloads(jobs):
    return [job.payload for job in jobs]


async def put_numbers(queue, count, **options):
    for number in range(count):
        await queue.put(b"%d" % number, **options)


async def seconds_for(work):
    began = world_time()
    result = await work
    return world_time() - began, result


async def take_and_die(world, count=1, name="q", **options):
    """A new worker takes jobs, and its process dies."""
    clerk = world.clerk()
    jobs = await clerk.queue(name, ttl=TTL, **options).take(count)
    await world.kill_clerk(clerk)
    return jobs


def cut_off(world, clerk):
    world.network.isolate(world.host_of(clerk).name, list(world.processes))


def count_scans():
    return mock.patch.object(store.Store, "read_keys", autospec=True, side_effect=store.Store.read_keys)


# ---- Putting, taking and finishing


@in_small_world
async def test_one_worker_gets_one_producers_jobs_in_order(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("mail")
    ids = [await world.clerk().queue("mail").put("first"), *[await queue.put(b"%d" % n) for n in range(4)]]
    jobs = await queue.take(3) + await queue.take(16)
    assert payloads(jobs) == [b"first", b"0", b"1", b"2", b"3"]
    assert [(job.id, job.attempt, job.held) for job in jobs] == [(each, 1, True) for each in ids]
    assert await queue.take(wait=0) == []
    await queue.finish(*jobs)
    assert not any(job.held for job in jobs) and await clerk.count(prefix="mail/") == 0
    with pytest.raises(ClaimLost, match=f"job {ids[0]} and 4 more"):
        await queue.finish(*jobs)
    await queue.finish()
    await queue.finish(atomic=clerk.atomic())


@in_small_world
async def test_puts_that_overlap_have_no_order(world: World) -> None:
    queue, call, delays = world.clerk().queue("mail"), world.network.call, [1.0]

    async def delay_one_write(source, address, method, payload, timeout):
        if method == "kv.write" and delays:
            await asyncio.sleep(delays.pop())
        return await call(source, address, method, payload, timeout)

    world.network.call = delay_one_write
    slow_put = asyncio.ensure_future(queue.put("first"))
    await asyncio.sleep(0.1)
    await queue.put("second")
    assert payloads(await queue.take(2)) == [b"second"]
    await slow_put
    assert payloads(await queue.take(2)) == [b"first"]


@pytest.mark.costly
@pytest.mark.parametrize("count", [JOBS_PER_COMMIT, JOBS_PER_COMMIT + 1, 3 * JOBS_PER_COMMIT])
@in_small_world
async def test_a_large_batch_is_taken_renewed_and_finished(world: World, *, count: int) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=TTL)
    async with clerk.batch() as batch:
        await put_numbers(queue, count, within=batch)
    jobs = await queue.take(MAX_TAKE)
    assert payloads(jobs) == [b"%d" % number for number in range(count)]
    await asyncio.sleep(2 * TTL)
    assert (await queue.stats()).running == count
    await queue.finish(*jobs)
    assert await clerk.count(prefix="q/") == 0


@in_small_world
async def test_the_order_survives_a_clock_that_stands_still_or_is_set_back(world: World) -> None:
    queue, start = world.clerk().queue("q"), clock.wall_time_ns()
    times = [start, start, start - 1, start - clock.MAX_STEP_BACK_NS, start + 1]
    with mock.patch.object(clock, "wall_time_ns", side_effect=times):
        await put_numbers(queue, len(times))
    assert payloads(await queue.take(16)) == [b"0", b"1", b"2", b"3", b"4"]


@in_small_world
async def test_a_corrected_clock_does_not_delay_later_jobs(world: World) -> None:
    queue = world.clerk().queue("q")
    with mock.patch.object(
        clock, "wall_time_ns", return_value=clock.wall_time_ns() + 2 * clock.MAX_STEP_BACK_NS
    ):
        await queue.put("early")
    await queue.put("correct")
    assert payloads(await world.clerk().queue("q").take(16, wait=0)) == [b"correct"]


@in_small_world
async def test_a_retry_in_the_same_tick_of_the_clock_keeps_the_job(world: World) -> None:
    """The job's new key is then its old one."""
    queue = world.clerk().queue("q")
    with mock.patch.object(clock, "wall_time_ns", return_value=clock.wall_time_ns()):
        await queue.put("job")
        (first,) = await queue.take()
        await queue.retry(first)
        assert [(job.payload, job.attempt) for job in await queue.take(wait=0)] == [(b"job", 2)]
    with pytest.raises(ClaimLost):
        await queue.finish(first)


@in_small_world
async def test_a_worker_sleeps_while_its_clock_catches_up(world: World) -> None:
    queue, wall_time_ns = world.clerk().queue("q", ttl=600), clock.wall_time_ns
    await queue.put("job", delay=0.1)
    step_back_ns = 5 * clock.NS_PER_SECOND
    with (
        mock.patch.object(clock, "wall_time_ns", side_effect=lambda: wall_time_ns() - step_back_ns),
        count_scans() as scans,
    ):
        took, jobs = await seconds_for(queue.take())
    assert len(jobs) == 1 and took < 5.3 and scans.call_count <= 3


@in_small_world
async def test_a_job_that_commits_late_is_still_first(world: World) -> None:
    clerk = world.clerk()
    queue, slow = clerk.queue("q"), clerk.atomic()
    await queue.put("slow", within=slow)
    await asyncio.sleep(1)
    await queue.put("other")
    held = await queue.take()
    await slow.commit()
    await queue.put("next")
    assert payloads(held + await queue.take(2, wait=0)) == [b"other", b"slow", b"next"]


@in_small_world
async def test_a_job_exists_only_if_its_transaction_commits(world: World) -> None:
    clerk = world.clerk()
    queue, orders = clerk.queue("q"), clerk.namespace("orders/", codec=JSON)

    async def order(tx, fails):
        await queue.put("from a view", within=tx)
        if fails:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await orders.transact(order, fails=True)
    rejected = clerk.atomic().expect("absent", "")
    await queue.put("rejected", within=rejected)
    assert not await rejected.commit() and await queue.size() == 0

    await orders.transact(order, fails=False)
    async with clerk.transaction() as tx:
        await queue.put("from a transaction", within=tx)
    async with orders.batch() as batch:
        await queue.put("from a batch", within=batch)
    atomic = orders.atomic()
    await queue.put("from an atomic", within=atomic)
    await atomic.commit()
    expected = [b"from a view", b"from a transaction", b"from a batch", b"from an atomic"]
    assert payloads(await queue.take(16)) == expected


@asynccontextmanager
async def committing(builder):
    with closing(builder):
        yield builder
        assert await builder.commit()


@in_small_world
async def test_a_call_with_within_that_is_not_awaited_loses_no_write(world: World) -> None:
    clerk = world.clerk()
    queue, orders = clerk.queue("q"), clerk.namespace("orders/")
    for begin in (clerk.transaction, clerk.batch, lambda: committing(clerk.atomic())):
        for view in (lambda writer: writer, orders.within):
            async with begin() as writer:
                queue.put("job", within=view(writer)).close()
            (job,) = await queue.take(2, wait=0)
            await queue.finish(job)
            async with begin() as writer:
                queue.reinstate(job, within=view(writer)).close()
            assert await queue.purge() == 1

            with pytest.raises(TransactionMisused, match="await that call") as raised:
                async with begin() as writer:
                    writer.put("record", "")
                    queue.put(bytes(2 << 20), within=view(writer)).close()
            assert isinstance(raised.value.__cause__, ValueTooLarge) and not await clerk.exists("record")


@in_small_world
async def test_an_awaited_call_with_within_adds_one_job_or_raises_its_error(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q")
    async with clerk.transaction() as tx:
        too_large = queue.put(bytes(2 << 20), within=tx)
        with pytest.raises(ValueTooLarge):
            await too_large
        ids = await asyncio.gather(queue.put("a", within=tx), asyncio.create_task(queue.put("b", within=tx)))
    assert [job.id for job in await queue.take(16)] == ids


@in_world(controllers=1, replicas=1)
async def test_finish_applies_its_writes_once_also_in_another_group(world: World) -> None:
    clerk = world.clerk()
    queue, totals = clerk.queue("\x01q"), clerk.namespace(b"\xf0")
    await put_numbers(queue, 2)
    first, second = await queue.take(2)
    await queue.finish(first, atomic=totals.atomic().add("sent"))
    with pytest.raises(ClaimLost) as lost:
        await queue.finish(first, second, atomic=totals.atomic().add("sent"))
    assert lost.value.jobs == (first,) and second.held and await totals.get("sent") == b"1"
    assert len(clerk.answered_by_group()) == 2

    with pytest.raises(TransactionConflict, match="still claimed") as conflict:
        await queue.finish(second, atomic=totals.atomic().expect_absent("sent").add("sent"))
    assert conflict.value.key == b"\xf0sent" and second.held
    with pytest.raises(ClaimLost):  # If both are wrong, the lost claim is the reason.
        await queue.finish(first, atomic=totals.atomic().expect_absent("sent"))
    await queue.finish(second, atomic=totals.atomic().add("sent"))
    assert await totals.get("sent") == b"2" and not second.held


@in_world(controllers=1, replicas=1)
async def test_a_finish_whose_other_group_is_down_stalls_the_queue_until_it_returns(world: World) -> None:
    clerk, total = world.clerk(), b"\xf0sent"
    queue, other = clerk.queue("\x01q", ttl=60), world.clerk().queue("\x01q", ttl=60)
    await clerk.put(total, "0")
    await put_numbers(queue, 2)
    (job,) = await queue.take()
    (replica,) = world.of(clerk._core.locate(total)[1])
    world.network.isolate(replica.address, [*world.processes, *world.clerk_hosts])
    finishing = asyncio.create_task(queue.finish(job, atomic=clerk.atomic().add(total)))
    await asyncio.sleep(0.5)
    with pytest.raises(DeadlineExceeded):
        await other.take(timeout=1)
    world.network.heal()
    await finishing
    assert payloads(await other.take(2)) == [b"1"] and await clerk.get(total) == b"1"


@in_small_world
async def test_codecs_namespaces_and_names_that_overlap(world: World) -> None:
    clerk = world.clerk()
    typed = clerk.namespace("app/").queue("mail", max_attempts=1, codec=JSON)
    await clerk.queue("app/mail").put("{broken")
    await typed.put({"to": "ada"})
    others = [
        clerk.queue(name, codec=TEXT) for name in ("app", "app/mail/jobs", "app/mail/jobs/0", b"app/\xff")
    ]
    for other in others:
        await other.put(repr(other))
    await clerk.put("app/mail/jobs/0", "not a job")
    await clerk.put("app/mail/dead/0", "not a job")

    broken, good = await typed.take(16)
    with pytest.raises(DecodeError):
        _ = broken.payload
    assert good.payload == {"to": "ada"}
    await typed.retry(broken)
    assert [job.id async for job in typed.buried()] == [broken.id]
    assert await typed.purge() == 0
    for other in others:
        assert payloads(await other.take(16)) == [repr(other)]
    with pytest.raises(ValueError, match="belongs to another queue"):
        await others[0].finish(good)
    await clerk.queue("app/mail").finish(good)  # Any object of the same queue will do.


@in_small_world
async def test_bad_arguments_change_nothing(world: World) -> None:
    clerk = world.clerk()
    for error, options in [
        (ValueError, {"ttl": 1.9}),
        (ValueError, {"max_attempts": 0}),
        (ValueError, {"max_attempts": 1_000_001}),
        (TypeError, {"max_attempts": True}),
        (ValueError, {"max_duration": 0}),
        (TypeError, {"max_duration": "1h"}),
        (TypeError, {"codec": "json"}),
    ]:
        with pytest.raises(error, match=next(iter(options))):
            clerk.queue("q", **options)
    await clerk.limits()
    for name in ("", "x" * ((await clerk.limits()).key_bytes - 43)):
        with pytest.raises(KeyTooLarge):
            clerk.queue(name)
    clerk.queue("x" * ((await clerk.limits()).key_bytes - 44), max_attempts=1_000_000)

    queue = clerk.queue("q", ttl=timedelta(seconds=2), max_duration=timedelta(hours=1))
    await queue.put("job")
    (job,) = await queue.take(wait=float("inf"))
    for error, text, call in [
        (ValueError, "delay", queue.put("x", delay=-1)),
        (ValueError, "delay", queue.put("x", delay=float("nan"))),
        (ValueError, "10 years", queue.retry(job, delay=1e9)),
        (TypeError, "delay", queue.put("x", delay=True)),
        (TypeError, "codec=JSON", queue.put({"to": "ada"})),
        (TypeError, "`within` takes", queue.put("x", within=clerk)),
        (ValueError, "count", queue.take(0)),
        (ValueError, "count", queue.take(MAX_TAKE + 1)),
        (ValueError, "wait", queue.take(wait=-1)),
        (TypeError, r"finish\(\*jobs\)", queue.finish([job])),
        (TypeError, "`atomic` takes", queue.finish(job, atomic=clerk.transaction())),
        (ValueError, "is a copy", queue.finish(pickle.loads(pickle.dumps(job)))),
        (TypeError, "from `buried`", queue.put_back(job)),
    ]:
        with pytest.raises(error, match=text):
            await call
    copy = pickle.loads(pickle.dumps(job))
    assert (copy.id, copy.payload, copy.attempt, copy.held) == (job.id, b"job", 1, False)
    assert await queue.stats() == QueueStats(0, 0, 1, 0, None)


# ---- Waiting


@pytest.mark.costly
@in_small_world
async def test_a_waiting_worker_gets_new_released_and_delayed_jobs_at_once(world: World) -> None:
    producer, queue = world.clerk().queue("q", ttl=600), world.clerk().queue("q", ttl=600)
    took, jobs = await seconds_for(queue.take(wait=timedelta(seconds=2)))
    assert jobs == [] and 2 <= took < 2.1

    for pause in (1, 2 * SEARCH.watch_seconds + 1):
        waiting = asyncio.create_task(queue.take())
        await asyncio.sleep(pause)
        await producer.put("new")
        took, jobs = await seconds_for(waiting)
        assert took < 0.2 and payloads(jobs) == [b"new"]
        await queue.finish(*jobs)

    await producer.put("released")
    held = await producer.take()
    waiting = asyncio.create_task(queue.take())
    await asyncio.sleep(1)
    await producer.release(*held)
    took, jobs = await seconds_for(waiting)
    assert took < 0.2 and [(job.payload, job.attempt) for job in jobs] == [(b"released", 1)]

    await producer.put("later", delay=40)
    waiting = asyncio.create_task(seconds_for(queue.take()))
    await asyncio.sleep(1)
    await producer.put("sooner", delay=4)
    took, sooner = await waiting
    assert 5 <= took < 5.3 and payloads(sooner) == [b"sooner"]
    took, later = await seconds_for(queue.take())
    assert 34.5 <= took < 35.1 and payloads(later) == [b"later"]


@in_small_world
async def test_waiting_for_a_job_does_not_take_it(world: World) -> None:
    queue = world.clerk().queue("q", ttl=600)
    assert await queue.wait(0) and await queue.take(wait=0) == []
    assert not await queue.wait(1)
    waiting = asyncio.create_task(queue.wait())
    await put_numbers(queue, 2)
    assert await waiting and await queue.size() == 2
    held = await queue.take(wait=0)
    assert await queue.wait(0)
    held += await queue.take(wait=0)
    await asyncio.sleep(0.5)
    assert await queue.take(wait=0) == [] and not await queue.wait(1)


@in_small_world
async def test_idle_callers_share_one_scan_and_get_different_jobs(world: World) -> None:
    queue = world.clerk().queue("q", ttl=10)
    callers = [asyncio.create_task(queue.take()) for _ in range(8)]
    await asyncio.sleep(1)
    with count_scans() as scans:
        await asyncio.sleep(10)
    assert scans.call_count == SEARCH.rewinds_per_ttl
    await put_numbers(world.clerk().queue("q"), 8)
    took, batches = await seconds_for(asyncio.gather(*callers))
    assert took < 0.5 and sorted(job.payload for (job,) in batches) == [b"%d" % n for n in range(8)]


@in_small_world
async def test_a_watch_ends_if_nobody_waits_or_the_queue_is_dropped(world: World) -> None:
    clerk = world.clerk()
    queue, producer = clerk.queue("q"), world.clerk()

    async def open_watches(new_jobs):
        async with producer.batch() as batch:
            await put_numbers(producer.queue("q"), new_jobs, within=batch)
        await asyncio.sleep(0.5)
        return sum(task.get_coro().__name__ == "_watch" for task in asyncio.all_tasks())

    await queue.take(wait=0.5)
    assert await open_watches(SEARCH.max_unused_hints - 1) == 1
    assert await open_watches(1) == 0
    await queue.purge()
    await queue.take(wait=0.5)
    assert await open_watches(0) == 1
    del queue
    assert await open_watches(0) == 0


@in_small_world
async def test_a_worker_polls_if_it_cannot_watch(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=10)
    with mock.patch.object(clerk._core, "watch", side_effect=BadRequest("no")) as watch:
        waiting = asyncio.create_task(queue.take())
        await asyncio.sleep(5)
        await queue.put("job")
        took, jobs = await seconds_for(waiting)
    assert took <= 2.1 and len(jobs) == 1 and watch.call_count <= 3


@in_small_world
async def test_an_outage_ends_a_wait_only_at_its_start_or_its_end(world: World) -> None:
    clerk = world.clerk(timeout=1.0)
    queue = clerk.queue("q", ttl=TTL)
    patient, impatient = asyncio.create_task(queue.take()), asyncio.create_task(queue.take(wait=6))
    await asyncio.sleep(1)
    cut_off(world, clerk)
    with pytest.raises(DeadlineExceeded):
        await queue.take()
    await asyncio.sleep(1)
    assert not impatient.done()
    with pytest.raises(DeadlineExceeded):
        await impatient
    world.network.heal()
    await world.clerk().queue("q").put("job")
    assert payloads(await patient) == [b"job"]


@pytest.mark.parametrize("claimed", [SEARCH.few_claims, SEARCH.few_claims + 1])
@in_small_world
async def test_scans_skip_claimed_jobs_if_there_are_many(world: World, *, claimed: int) -> None:
    clerk = world.clerk()
    busy, queue = clerk.queue("q", ttl=20), world.clerk().queue("q", ttl=20)
    async with clerk.batch() as batch:
        await put_numbers(busy, claimed, within=batch)
    held = await busy.take(claimed)
    await asyncio.sleep(1)
    assert await queue.take(wait=0) == []
    await queue.put("new")
    with count_scans() as scans:
        new = await queue.take(wait=0)
    begins_at_head = scans.call_args_list[0].args[1] == b"q/jobs/"
    assert payloads(new) == [b"new"] and begins_at_head == (claimed == SEARCH.few_claims)

    await busy.release(held[0])
    took, behind_the_cursor = await seconds_for(queue.take())
    assert payloads(behind_the_cursor) == [b"0"] and took <= (0.2 if begins_at_head else 20 / 5)
    await queue.release(*behind_the_cursor)
    assert payloads(await queue.take(wait=0)) == [b"0"]


@in_small_world
async def test_an_idle_worker_pauses_between_slow_scans_over_many_claims(world: World) -> None:
    clerk = world.clerk()
    busy, queue = clerk.queue("q", ttl=600), world.clerk().queue("q", ttl=SEARCH.rewinds_per_ttl)
    async with clerk.batch() as batch:
        await put_numbers(busy, SEARCH.few_claims + 1, within=batch)
    held = await busy.take(MAX_TAKE)
    read_keys, began, ended = store.Store.read_keys, [], []

    async def slow_at_the_head(self, start, *arguments):
        if start == b"q/jobs/":
            began.append(world_time())
            await asyncio.sleep(1.5)  # That is longer than the interval between two rewinds.
            ended.append(world_time())
        return await read_keys(self, start, *arguments)

    with mock.patch.object(store.Store, "read_keys", slow_at_the_head):
        assert await queue.take(wait=6) == [] and held[0].held
    assert len(began) > 1 and all(start - end > 0.9 for start, end in zip(began[1:], ended, strict=False))


@in_small_world
async def test_scans_skip_emptied_shards_and_jobs_may_straddle_shards(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=60)
    await put_numbers(queue, 4)
    await asyncio.sleep(1)
    keys = [key async for key in clerk.scan(prefix="q/", keys_only=True)]
    for boundary in (keys[0], keys[1] + b"/c", keys[1] + b"/n"):
        await world.split((await world.config()).lookup(boundary).id, boundary, force=True)
    await world.settle()
    held = await queue.take(2)
    assert payloads(held) == [b"0", b"1"] and (await queue.stats()).running == 2
    await queue.finish(*held)
    await queue.finish(*await queue.take())
    with count_scans() as scans:
        assert payloads(await queue.take()) == [b"3"]
    assert scans.call_count == 1


# ---- Workers that die, pause or hang


@pytest.mark.costly
@in_small_world
async def test_a_job_stays_with_a_live_worker_and_returns_from_a_dead_one(world: World) -> None:
    clerk = world.clerk()
    queue, other = clerk.queue("q", ttl=TTL), world.clerk().queue("q", ttl=TTL)
    await queue.put("first")
    held = await queue.take()
    assert await other.take(wait=10 * TTL) == [] and held[0].held
    await world.kill_clerk(clerk)
    took, (job,) = await seconds_for(other.take())
    assert TTL / 2 < took <= 1.2 * TTL and (job.id, job.attempt) == (held[0].id, 2)


@in_small_world
async def test_a_dead_workers_job_keeps_its_place(world: World) -> None:
    queue = world.clerk().queue("q")
    await put_numbers(queue, 2)
    await take_and_die(world)
    await asyncio.sleep(1.2 * TTL)
    assert [(job.payload, job.attempt) for job in await queue.take(2)] == [(b"0", 2), (b"1", 1)]


@in_small_world
async def test_a_worker_that_was_cut_off_loses_only_jobs_that_have_a_successor(world: World) -> None:
    clerk = world.clerk()
    queue, other = clerk.queue("q", ttl=TTL), world.clerk().queue("q", ttl=TTL)
    await put_numbers(queue, 4)
    jobs = await queue.take(4)
    cut_off(world, clerk)
    await asyncio.sleep(2 * TTL)
    assert not any(job.held for job in jobs)
    successors = await other.take(2)
    world.network.heal()
    await asyncio.sleep(4 * TTL)
    assert [job.held for job in jobs] == [False, False, True, True]
    assert await other.take(wait=0) == []

    with pytest.raises(ClaimLost):
        await queue.retry(jobs[0])
    await queue.release(jobs[0])
    with pytest.raises(ClaimLost) as lost:
        await queue.finish(*jobs)
    assert lost.value.jobs == tuple(jobs[:2])
    assert await other.stats() == QueueStats(0, 0, 2, 0, None)
    assert [job.id for job in pickle.loads(pickle.dumps(lost.value)).jobs] == [job.id for job in successors]


@in_small_world
async def test_a_worker_does_not_take_its_own_job_again(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=60)
    await queue.put("job")
    (job,) = await queue.take()
    await clerk.delete((await anext(clerk.scan(prefix="q/", keys_only=True))) + b"/c")
    assert await queue.take(wait=0) == []
    await queue.finish(job)


@in_small_world
async def test_finish_can_be_repeated_after_an_outage(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=60)
    await queue.put("job")
    (job,) = await queue.take()
    cut_off(world, clerk)
    with pytest.raises(OutcomeUnknown):
        await queue.finish(job, timeout=1)
    world.network.heal()
    assert job.held
    await queue.finish(job, atomic=clerk.atomic().add("sent"))
    assert await clerk.get("sent") == b"1"


@in_small_world
async def test_a_hung_worker_loses_its_job_after_the_max_duration(world: World) -> None:
    queue, other = world.clerk().queue("q", ttl=60, max_duration=5), world.clerk().queue("q", ttl=60)
    await put_numbers(queue, 2)
    hung, slow = await queue.take(2)
    took, (job,) = await seconds_for(other.take())
    assert 5 <= took < 5.3 and job.attempt == 2 and not hung.held and not slow.held
    with pytest.raises(ClaimLost):
        await queue.finish(hung)
    await queue.finish(slow)  # Nobody else has taken it.


def test_a_dropped_job_returns_like_that_of_a_dead_worker(caplog: pytest.LogCaptureFixture) -> None:
    @in_small_world
    async def scenario(world: World) -> None:
        queue = world.clerk().queue("q", ttl=TTL)
        await put_numbers(queue, 3)
        kept, dropped, finished = await queue.take(3)
        await queue.finish(finished)
        del dropped, finished
        took, (job,) = await seconds_for(queue.take())
        assert took <= 1.2 * TTL and (job.payload, job.attempt) == (b"1", 2) and kept.held

    with caplog.at_level(logging.WARNING, "shardkv.client.queues"):
        scenario()
    assert caplog.text.count("has dropped") == caplog.text.count("has dropped 1 job without") == 1


@pytest.mark.costly
@in_small_world
async def test_a_cancelled_take_releases_its_jobs_at_any_step(world: World) -> None:
    queue, other = world.clerk().queue("q", ttl=600), world.clerk().queue("q", ttl=600)
    await put_numbers(queue, JOBS_PER_COMMIT + 1)
    took, jobs = await seconds_for(queue.take(MAX_TAKE))
    await queue.release(*jobs)
    cancelled = 0
    for step in range(20):
        taking = asyncio.create_task(queue.take(MAX_TAKE))
        await asyncio.sleep(took * step / 20)
        cancelled += taking.cancel()
        (outcome,) = await asyncio.gather(taking, return_exceptions=True)
        if isinstance(outcome, list):
            await queue.release(*outcome)
        await asyncio.sleep(0.5)
        assert await other.size() == len(jobs)
    assert cancelled >= 10 and {job.attempt for job in await other.take(MAX_TAKE)} == {1}


@in_small_world
async def test_a_cancelled_take_keeps_the_order(world: World) -> None:
    queue = world.clerk().queue("q")
    await queue.put("job")
    took, jobs = await seconds_for(queue.take())
    await queue.finish(*jobs)
    for step in range(10):
        await put_numbers(queue, 2)
        jobs = []
        with suppress(TimeoutError):
            async with asyncio.timeout(took * step / 10):
                jobs += await queue.take()
        while len(jobs) < 2:
            jobs += await queue.take()
        assert payloads(jobs) == [b"0", b"1"]
        await queue.finish(*jobs)


@in_small_world
async def test_a_job_that_expires_before_its_claim_keeps_the_others_in_order(world: World) -> None:
    queue, claim = world.clerk().queue("q"), worker.Worker._claim

    async def claim_late(self, candidates, timeout):
        if candidates[0].payload == b"expiring":
            await asyncio.sleep(3)
        return await claim(self, candidates, timeout)

    with mock.patch.object(worker.Worker, "_claim", claim_late):
        for _ in range(8):
            await queue.put("expiring", expires=1)
            await put_numbers(queue, 2, expires=60)
            jobs = await queue.take() + await queue.take()
            assert payloads(jobs) == [b"0", b"1"]
            await queue.finish(*jobs)


@in_small_world
async def test_a_job_that_expires_during_a_large_take_keeps_the_others_in_order(world: World) -> None:
    clerk, claim = world.clerk(), worker.Worker._claim
    queue = clerk.queue("q")

    async def claim_late(self, candidates, timeout):
        if candidates[0].payload == b"expiring":
            await asyncio.sleep(3)
        return await claim(self, candidates, timeout)

    await queue.put("expiring", expires=1)
    async with clerk.batch() as batch:
        await put_numbers(queue, JOBS_PER_COMMIT + 1, within=batch)
    with mock.patch.object(worker.Worker, "_claim", claim_late):
        jobs = await queue.take(MAX_TAKE)
    assert payloads(jobs) == [b"%d" % number for number in range(JOBS_PER_COMMIT + 1)]


@in_small_world
async def test_a_purge_during_a_take_keeps_later_jobs_in_order(world: World) -> None:
    queue, claim = world.clerk().queue("q"), worker.Worker._claim

    async def claim_after_purge(self, candidates, timeout):
        if candidates[0].payload == b"purged":
            await queue.purge()
            await put_numbers(queue, 2)
        return await claim(self, candidates, timeout)

    with mock.patch.object(worker.Worker, "_claim", claim_after_purge):
        for _ in range(8):
            await queue.put("purged")
            jobs = await queue.take() + await queue.take()
            assert payloads(jobs) == [b"0", b"1"]
            await queue.finish(*jobs)


@pytest.mark.parametrize(
    ("running", "commit_seconds", "other_job"),
    cases(
        [
            (65, 0.4, "retried"),
            (65, 0.4, "delayed"),
            (64, 0.4, "delayed"),
            (65, 0.2, "delayed"),
            (65, 0.4, None),
        ],
        fast=2,
    ),
)
@in_small_world
async def test_a_job_that_commits_late_is_not_overtaken(world: World, *, running, commit_seconds, other_job):
    clerk = world.clerk()
    producer, queue = clerk.queue("q"), world.clerk().queue("q", ttl=20)
    async with clerk.batch() as batch:
        await put_numbers(producer, running, within=batch)
    held = await queue.take(running)
    await asyncio.sleep(1)
    assert not await queue.take(wait=0)

    atomic = clerk.atomic()
    await producer.put("first", within=atomic)
    await asyncio.sleep(0.01)
    if other_job == "retried":
        await queue.retry(held.pop())
    elif other_job == "delayed":
        await producer.put("delayed", delay=0.01)
    await asyncio.sleep(commit_seconds)
    held += await queue.take(wait=0)
    await atomic.commit()
    await producer.put("second")

    jobs = await queue.take() + await queue.take(wait=20 / 5)
    assert payloads(jobs) == [b"first", b"second"]


@in_small_world
async def test_only_the_first_new_job_after_a_retried_one_costs_a_second_scan(world: World) -> None:
    clerk = world.clerk()
    producer, queue = clerk.queue("q"), world.clerk().queue("q", ttl=600)
    async with clerk.batch() as batch:
        await put_numbers(producer, 70, within=batch)
    held = await queue.take(70)
    assert not await queue.take(wait=0)

    async def scan_starts(prepare):
        await prepare
        await asyncio.sleep(1)
        with mock.patch.object(search, "JobScan", wraps=search.JobScan) as scan:
            assert len(await queue.take(wait=0)) == 1
        return [call.args[2] for call in scan.call_args_list]

    assert len(await scan_starts(producer.put("new"))) == 1
    assert len(await scan_starts(queue.retry(held.pop()))) == 1
    (before_retry,) = await scan_starts(queue.retry(held.pop()))
    first, second = await scan_starts(producer.put("new"))
    assert first > before_retry > second > held[-1]._claim.job, "it begins at the last new job, not at the head"
    assert len(await scan_starts(producer.put("new"))) == 1


@in_small_world
async def test_workers_that_want_the_same_expiring_jobs_spread_out(world: World) -> None:
    queues = [world.clerk().queue("q") for _ in range(4)]
    await put_numbers(queues[0], 8, expires=60)
    with mock.patch.object(worker.Search, "find", autospec=True, side_effect=worker.Search.find) as find:
        await asyncio.gather(*[queue.take() for queue in queues])
    assert max(wanted for (_, wanted, *_), _ in find.call_args_list) > 1


@pytest.mark.parametrize("outage_seconds", [1.5, 5.0])
@in_small_world
async def test_an_outage_between_a_claim_and_its_confirmation_keeps_the_order(
    world: World, *, outage_seconds: float
) -> None:
    clerk, confirm = world.clerk(timeout=1), worker.Worker._confirm
    queue = clerk.queue("q")
    await put_numbers(queue, 2)

    async def confirm_during_outage(*arguments):
        cut_off(world, clerk)
        asyncio.get_running_loop().call_later(outage_seconds, world.network.heal)
        await confirm(*arguments)

    with (
        mock.patch.object(worker.Worker, "_confirm", confirm_during_outage),
        pytest.raises(DeadlineExceeded),
    ):
        await queue.take()
    jobs = []
    while len(jobs) < 2:
        with suppress(DeadlineExceeded):
            jobs += await queue.take()
    assert [(job.payload, job.attempt) for job in jobs] == [(b"0", 1), (b"1", 1)]


async def fail_a_take_before_its_confirmation(queue, begin_outage):
    confirm = worker.Worker._confirm

    async def confirm_during_outage(*arguments):
        begin_outage()
        await confirm(*arguments)

    with mock.patch.object(worker.Worker, "_confirm", confirm_during_outage), pytest.raises(DeadlineExceeded):
        await queue.take()


@in_small_world
async def test_a_failed_take_releases_its_job_after_a_long_outage(world: World) -> None:
    """With one attempt, the job would be buried although it has never run."""
    queue, (replica,) = world.clerk(timeout=1).queue("q", max_attempts=1), world.of(1)
    await put_numbers(queue, 2)
    await fail_a_take_before_its_confirmation(queue, lambda: world.kill(replica))
    await asyncio.sleep(2.5 * claims.LEASES.outcome_timeout_seconds)
    await world.start(replica)
    assert payloads(await queue.take(2, timeout=10)) == [b"0", b"1"]


@in_small_world
async def test_a_closed_queue_stops_repeating_a_release(world: World) -> None:
    clerk = world.clerk(timeout=1)
    queue = clerk.queue("q")
    await queue.put("job")
    await fail_a_take_before_its_confirmation(queue, lambda: cut_off(world, clerk))
    await queue.close()
    with mock.patch.object(claims, "write_if_held", side_effect=claims.write_if_held) as write:
        await asyncio.sleep(1.5 * claims.LEASES.outcome_timeout_seconds)
    assert not write.called


@pytest.mark.parametrize("ending", ["clerk", "cancellation and clerk", "error"])
@in_small_world
async def test_closing_does_not_count_the_attempt_of_a_job_that_take_has_not_returned(
    world: World, *, ending: str
) -> None:
    """With one attempt, the job would be buried although it has never run."""
    clerk, other = world.clerk(), world.clerk().queue("q", max_attempts=1)
    queue, is_claimed = clerk.queue("q", ttl=600, max_attempts=1), asyncio.Event()
    await queue.take(wait=1)  # It opens a watch, so closing the clerk takes several steps.
    await queue.put("job")

    async def confirm_late(*arguments):
        is_claimed.set()
        await asyncio.sleep(5)

    with mock.patch.object(worker.Worker, "_confirm", confirm_late):
        taking = asyncio.create_task(queue.take())
        await is_claimed.wait()
    if ending == "cancellation and clerk":
        taking.cancel()
    await (queue.__aexit__(ZeroDivisionError) if ending == "error" else clerk.close())
    await asyncio.gather(taking, return_exceptions=True)
    assert [job.attempt for job in await other.take(wait=0)] == [1]


@in_small_world
async def test_a_repeated_renewal_does_not_bring_back_a_claim_that_has_ended(world: World) -> None:
    clerk, find_lost = world.clerk(), claims.find_lost
    queue = clerk.queue("q", ttl=30, max_duration=12)
    await put_numbers(queue, 2)
    held = await queue.take(2)
    await clerk.delete_prefix(await anext(clerk.scan(prefix="q/", keys_only=True)))

    async def find_lost_late(*arguments):
        await asyncio.sleep(6)  # The second job reaches its `max_duration` meanwhile.
        return await find_lost(*arguments)

    with mock.patch.object(claims, "find_lost", find_lost_late):
        await asyncio.sleep(11)
    await asyncio.sleep(9)
    assert not held[1].held and await queue.size() == 1


@in_small_world
async def test_a_log_handler_that_raises_stops_no_renewals(world: World) -> None:
    clerk, errors = world.clerk(), StringIO()
    queue = clerk.queue("q", ttl=TTL)
    await put_numbers(queue, 2)
    async with clerk.lock("lock", ttl=TTL) as lock:
        with (
            mock.patch.object(claims.log, "warning", side_effect=ZeroDivisionError),
            redirect_stderr(errors),
        ):
            kept = (await queue.take(2))[0]  # The other job is dropped, which the clerk logs.
            await asyncio.sleep(2 * TTL)
        assert lock.held and kept.held
    assert errors.getvalue().count("\nZeroDivisionError") == 1


@in_small_world
async def test_a_reinstated_job_has_its_old_place_and_all_its_attempts(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=600)
    ids = [await queue.put(name) for name in "abc"]
    first, second = await queue.take(2)
    await queue.finish(first, second)
    atomic = clerk.atomic()
    await queue.reinstate(second, within=atomic)
    assert await queue.size() == 1
    await atomic.commit()
    await queue.reinstate(first)
    assert [(job.id, job.attempt) for job in await queue.take(3)] == [(job_id, 1) for job_id in ids]


@in_small_world
async def test_only_a_job_that_this_worker_has_finished_is_reinstated(world: World) -> None:
    queue = world.clerk().queue("q", ttl=600)
    for name in "abcd":
        await queue.put(name)
    held, retried, lost, reinstated = await queue.take(4)
    await queue.retry(retried)
    await queue.release(lost)
    await queue.finish(reinstated)
    await queue.reinstate(reinstated)
    await queue.finish(*await queue.take(3))
    with pytest.raises(ClaimLost):
        await queue.finish(lost)
    for job in (held, retried, lost, reinstated):
        with pytest.raises(ValueError, match=f"job {job.id} cannot be reinstated"):
            await queue.reinstate(job)
    await queue.finish(held)
    assert await queue.take(wait=0) == []


@in_small_world
async def test_a_cancelled_release_goes_on(world: World) -> None:
    queue = world.clerk().queue("q", ttl=600)
    await queue.put("job")
    (job,) = await queue.take()
    releasing = asyncio.create_task(queue.release(job))
    await asyncio.sleep(0)
    releasing.cancel()
    assert [again.attempt for again in await queue.take(wait=1)] == [1]


@in_small_world
async def test_closing_gives_the_jobs_back_and_only_an_error_counts(world: World) -> None:
    observer = world.clerk().queue("q")
    await observer.put("job")

    async def next_attempt():
        (job,) = await observer.take(wait=0)
        await observer.release(job)
        return job.attempt

    async with world.clerk().queue("q") as queue:
        held = await queue.take()
        waiting = [asyncio.create_task(queue.take()), asyncio.create_task(queue.wait())]
        await asyncio.sleep(1)
    assert await next_attempt() == 1 and not held[0].held
    for call in (*waiting, queue.take(), queue.wait()):
        with pytest.raises(ClerkClosed, match="the queue 'q' is closed"):
            await call

    for error, attempt in ((asyncio.CancelledError, 1), (ZeroDivisionError, 2)):
        with pytest.raises(error):
            async with world.clerk().queue("q") as queue:
                held = await queue.take()
                raise error
        assert await next_attempt() == attempt

    clerk = world.clerk()
    queue = clerk.queue("q", ttl=600)
    held, waiting = await queue.take(), asyncio.create_task(queue.take())
    await asyncio.sleep(1)
    await clerk.close()
    assert await next_attempt() == 3
    with pytest.raises(ClerkClosed):
        await asyncio.wait_for(waiting, 1)
    await queue.close()


# ---- Attempts and buried jobs


@in_small_world
async def test_retry_counts_the_attempt_and_buries_the_job_after_the_last(world: World) -> None:
    queue = world.clerk().queue("q", max_attempts=3)
    job_id = await queue.put("bad")
    await queue.put("good")
    await queue.retry(*await queue.take())
    good, bad = await queue.take(2)
    assert (good.payload, bad.id, bad.attempt) == (b"good", job_id, 2)
    await queue.retry(bad, delay=10)
    assert await queue.stats() == QueueStats(0, 1, 1, 0, None)
    took, (bad,) = await seconds_for(queue.take())
    assert 9.8 < took < 10.2 and bad.attempt == 3
    await queue.retry(bad, delay=10)
    assert await queue.stats() == QueueStats(0, 0, 1, 1, None)

    (buried,) = [job async for job in queue.buried()]
    assert (buried.id, buried.payload) == (job_id, b"bad")
    assert await queue.put_back(buried, buried) == 1 and await queue.discard(buried) == 0
    (again,) = await queue.take()
    assert (again.id, again.payload, again.attempt) == (job_id, b"bad", 1)


@in_small_world
async def test_a_job_that_kills_its_workers_does_not_bury_its_batch(world: World) -> None:
    queue = world.clerk().queue("q", ttl=TTL, max_attempts=2)
    await put_numbers(queue, 4)
    assert len(await take_and_die(world, 4, max_attempts=2)) == 4
    assert payloads(await take_and_die(world, 4, max_attempts=2)) == [b"0"]
    await asyncio.sleep(1.2 * TTL)

    await queue.put("fresh")
    (suspect,) = await queue.take(16)
    (fresh,) = await queue.take(16)
    assert payloads([suspect, fresh]) == [b"1", b"fresh"]
    waiting = asyncio.create_task(queue.take(16))
    await asyncio.sleep(1)
    await queue.finish(fresh)
    assert await queue.take(wait=0) == []
    await queue.finish(suspect)
    took, jobs = await seconds_for(waiting)
    assert took < 0.2 and payloads(jobs) == [b"2"]
    (buried,) = [job async for job in queue.buried()]
    assert buried.payload == b"0" and await queue.discard(buried) == 1
    assert (await queue.stats()).buried == 0


@pytest.mark.costly
@in_small_world
async def test_a_last_attempt_shares_its_batch_with_neither_older_nor_newer_jobs(world: World) -> None:
    queue = world.clerk().queue("q", max_attempts=2)
    for older in (1, worker.JOBS_PER_COMMIT):
        await queue.put("suspect")
        (failed,) = await queue.take()
        await put_numbers(queue, older)
        await queue.retry(failed)
        await put_numbers(queue, 60)
        for size in (older, 1, 60):
            jobs = await queue.take(200, wait=0)
            assert len(jobs) == size
            await queue.finish(*jobs)


@in_small_world
async def test_with_one_attempt_a_batch_is_still_a_batch(world: World) -> None:
    queue = world.clerk().queue("q", max_attempts=1)
    await put_numbers(queue, 3)
    assert len(await queue.take(3)) == 3


@in_small_world
async def test_a_worker_postpones_a_bounded_number_of_jobs(world: World) -> None:
    queue = world.clerk().queue("q", ttl=TTL, max_attempts=2)
    await put_numbers(queue, 8)
    await take_and_die(world, 8)
    await asyncio.sleep(1.2 * TTL)
    await queue.put("fresh")
    with mock.patch.object(worker, "MAX_POSTPONED", 3):
        held = await queue.take() + await queue.take()
    assert payloads(held) == [b"0", b"fresh"]
    (own,) = queue._workers._by_core.values()
    assert len(own._postponed) == 3


# ---- Counting, purging, and jobs that come back


@in_small_world
async def test_stats_counts_the_jobs_and_purge_spares_running_and_buried_ones(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", max_attempts=1)
    await put_numbers(queue, 2)
    running, failed = await queue.take(2)
    await queue.retry(failed)
    await queue.put("oldest")
    await asyncio.sleep(7)
    async with clerk.batch() as batch:
        await put_numbers(queue, JOBS_PER_COMMIT, within=batch)
        await queue.put("delayed", delay=60, within=batch)
        batch.put(b"q/jobs/" + b"0" * 36 + b"/n", "1 a stamp without its job")
    stats = await queue.stats()
    assert stats == QueueStats(JOBS_PER_COMMIT + 1, 1, 1, 1, pytest.approx(7, abs=0.2))
    assert await queue.size() == await queue.purge() == JOBS_PER_COMMIT + 2
    await queue.finish(running)
    assert await clerk.count(prefix="q/jobs/") == 0 and (await queue.stats()).buried == 1


@in_small_world
async def test_purge_spares_a_job_that_is_taken_meanwhile(world: World) -> None:
    queue, held, commit = world.clerk().queue("q"), [], store.StoreTransaction.commit
    await put_numbers(queue, 3)

    async def take_first(transaction, timeout):
        patch.stop()
        held.extend(await world.clerk().queue("q").take())
        return await commit(transaction, timeout)

    patch = mock.patch.object(store.StoreTransaction, "commit", take_first)
    patch.start()
    assert await queue.purge() == 2
    await queue.finish(*held)


@pytest.mark.parametrize("is_finished", [False, True])
@in_small_world
async def test_a_job_that_comes_back_belongs_to_no_earlier_holder(world: World, *, is_finished: bool) -> None:
    """A restore, a put-back and an undo write the earlier values again, with what was left of their TTLs."""
    clerk = world.clerk()
    queue, other = clerk.queue("q", ttl=TTL), world.clerk().queue("q", ttl=TTL)
    await queue.put("job")
    (job,) = await queue.take()
    earlier = [pair async for pair in clerk.scan_entries(prefix="q/")]
    await (queue.finish(job) if is_finished else clerk.delete_prefix("q/"))
    async with clerk.batch() as batch:
        for key, entry in earlier:
            batch.put(key, entry.value, ttl=entry.ttl)
    with pytest.raises(ClaimLost):
        await clerk.queue("q").retry(job) if is_finished else await queue.finish(job, atomic=clerk.atomic())
    took, (again,) = await seconds_for(other.take())
    assert took <= TTL + 0.2 and again.id == job.id


@in_small_world
async def test_an_earlier_holder_stops_renewing_a_job_that_has_come_back(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=TTL)
    await queue.put("job")
    (job,) = await queue.take()
    async for key, entry in clerk.scan_entries(prefix="q/"):
        await clerk.put(key, entry.value, ttl=entry.ttl)
    took, (again,) = await seconds_for(world.clerk().queue("q").take(wait=2 * TTL))
    assert took <= TTL + 0.2 and again.id == job.id and not job.held


# ---- What keeps many workers cheap


@in_small_world
async def test_another_workers_finish_causes_no_scan_and_closing_ends_a_wait_at_once(world: World) -> None:
    busy, idle = world.clerk().queue("q", ttl=600), world.clerk().queue("q", ttl=600)
    await busy.put("job")
    held = await busy.take()
    waiting = asyncio.create_task(idle.take())
    await asyncio.sleep(1)
    with count_scans() as scans:
        await busy.finish(*held)
        await asyncio.sleep(1)
    assert scans.call_count == 0
    await idle.close()
    with pytest.raises(ClerkClosed):
        await asyncio.wait_for(waiting, 0.1)


@pytest.mark.costly
@in_small_world
async def test_workers_spread_out_after_conflicts_and_a_lone_one_returns_to_the_order(world: World) -> None:
    clerk = world.clerk()
    queues = [world.clerk().queue("q") for _ in range(4)]
    async with clerk.batch() as batch:
        await put_numbers(clerk.queue("q"), 200, within=batch)

    async def work(queue, count):
        numbers = []
        for _ in range(count):
            (job,) = await queue.take()
            await queue.finish(job)
            numbers.append(int(job.payload))
        return numbers

    submit = store.StoreTransaction.submit
    with mock.patch.object(store.StoreTransaction, "submit", autospec=True, side_effect=submit) as commits:
        await asyncio.gather(*[work(queue, 15) for queue in queues])
    conflicts = commits.call_count - 2 * 60
    assert 0 < conflicts < 30
    for queue in queues:
        (own,) = queue._workers._by_core.values()
        if own._spread >= 2:
            break
    last = (await work(queue, 100))[-20:]
    assert last == sorted(last) and own._spread == 1


@in_small_world
async def test_a_buried_job_is_put_back_only_into_its_own_queue(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", max_attempts=1)
    await queue.put("job")
    await queue.retry(*await queue.take())
    (buried,) = [job async for job in queue.buried()]
    for call in (clerk.queue("other").put_back, clerk.queue("other").discard):
        with pytest.raises(ValueError, match="belongs to another queue"):
            await call(buried)
    assert (await queue.stats()).buried == 1
