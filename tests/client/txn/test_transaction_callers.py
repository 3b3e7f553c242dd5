"""Whoever has a transaction may use it. Only overlapping reads and real nesting are rejected."""

import asyncio
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from shardkv.client import (
    JSON,
    ForkedClerk,
    ShardClerk,
    TransactionClosed,
    TransactionConflict,
    TransactionMisused,
)
from shardkv.client._sync import driver
from tests.client.both_clerks import both_clerks, done
from tests.client.one_clerk import against_one_group
from tests.client.one_group import OneGroup


@pytest.fixture
def clerk(monkeypatch):
    group = OneGroup()
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    with ShardClerk(["c:1"]) as clerk:
        yield clerk


@pytest.fixture
def in_pool():
    """Run a function on a thread whose loop calls it directly, as the workers of AnyIO do."""
    calls, results = SimpleQueue(), SimpleQueue()

    def work():
        for function, arguments in iter(calls.get, None):
            try:
                results.put(function(*arguments))
            except Exception as error:
                results.put(error)

    def run(function, *arguments):
        calls.put((function, arguments))
        if isinstance(result := results.get(timeout=30), Exception):
            raise result
        return result

    thread = threading.Thread(target=work)
    thread.start()
    yield run
    calls.put(None)
    thread.join()


@contextmanager
def wrapped(clerk):
    with clerk.transaction() as tx:
        yield tx


@contextmanager
def stacked(clerk):
    with ExitStack() as stack:
        yield stack.enter_context(wrapped(clerk))


OPENERS = pytest.mark.parametrize("manager", [ShardClerk.transaction, wrapped, stacked])


@OPENERS
def test_a_thread_serves_other_requests_while_a_transaction_that_it_opened_is_open(clerk, in_pool, manager):
    blocks = {key: manager(clerk) for key in "abc"}
    for key, block in blocks.items():
        tx = in_pool(block.__enter__)
        clerk.namespace("n/", codec=JSON).within(tx).put(key, tx.incr(key))
        in_pool(clerk.transact, lambda other: other.incr("others"))
    in_pool(blocks.pop("a").__exit__, None, None, None)
    for block in blocks.values():
        block.__exit__(None, None, None)
    assert clerk.multi_get(["a", "n/b", "c", "others"]) == {"a": b"1", "n/b": b"1", "c": b"1", "others": b"3"}


@OPENERS
def test_nesting_is_rejected_even_after_an_earlier_transaction_of_the_thread_has_ended(clerk, in_pool, manager):
    earlier = manager(clerk)
    in_pool(earlier.__enter__)

    def nest():
        with manager(clerk):
            earlier.__exit__(None, None, None)
            for _ in range(2):
                with pytest.raises(TransactionMisused, match="end it before"):
                    clerk.transact(lambda tx: None)

    in_pool(nest)


def test_an_exit_stack_counts_as_nesting_only_below_the_function_that_has_filled_it(clerk, in_pool):
    def nest():
        with ExitStack() as stack:
            stack.enter_context(clerk.transaction())
            with pytest.raises(TransactionMisused, match="end it before"):
                clerk.transact(lambda tx: None)

    in_pool(nest)
    with ExitStack() as stack:
        for key in "ab":
            in_pool(lambda: stack.enter_context(clerk.transaction())).put(key, "1")
    assert clerk.multi_get(["a", "b"]) == {"a": b"1", "b": b"1"}


def test_a_transaction_on_another_thread_is_independent_of_the_one_that_waits_for_it(clerk, in_pool):
    with pytest.raises(TransactionConflict), clerk.transaction() as tx:
        tx.incr("a", 10)
        assert in_pool(clerk.transact, lambda other: other.incr("a")) == 1
    assert clerk.get("a") == b"1"


def test_a_function_may_pass_its_transaction_to_a_pool(clerk, in_pool):
    assert clerk.transact(lambda tx: in_pool(tx.incr, "a")) == 1
    assert clerk.get("a") == b"1"


def test_each_write_of_several_threads_is_committed_or_raises(clerk):
    started = threading.Barrier(4)

    def write(tx, writer):
        started.wait()
        for accepted in range(80):
            try:
                tx.put(f"w/{writer}/{accepted}", "")
            except TransactionClosed:
                return accepted
        return 80

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(3) as pool, clerk.transaction() as tx:
            writers = [pool.submit(write, tx, writer) for writer in range(3)]
            started.wait()
    finally:
        sys.setswitchinterval(interval)
    assert clerk.count(prefix="w/") == sum(each.result() for each in writers)


def test_a_read_of_another_thread_excludes_reads_but_not_writes(clerk, in_pool, monkeypatch):
    multi_get = clerk.multi_get

    def read_from_the_servers(keys, timeout):
        with pytest.raises(TransactionMisused, match="overlap"):
            in_pool(tx.get, "b")
        in_pool(tx.put, "b", "1")
        return multi_get(keys, timeout=timeout)

    monkeypatch.setattr(clerk, "multi_get", read_from_the_servers)
    with clerk.transaction() as tx:
        assert tx.get_many(["b"]) == {"b": b"1"}
    assert clerk.get("b") == b"1"


@pytest.mark.parametrize("method", ["get_many", "multi_get", "get_entries"])
@pytest.mark.parametrize("in_namespace", [False, True])
def test_the_keys_of_a_read_may_come_from_other_reads(clerk, method, in_namespace):
    clerk.put("email/ada", "user/1")
    clerk.put("user/1", "Ada")
    with clerk.transaction() as tx:
        view = clerk.namespace(b"").within(tx) if in_namespace else tx
        found = getattr(view, method)(view[f"email/{name}"] for name in ["ada"])
    assert list(found) == [b"user/1"]
    assert getattr(found[b"user/1"], "value", found[b"user/1"]) == b"Ada"


@both_clerks
def test_no_iterator_or_codec_runs_under_the_read_lock(run_scenario):
    @run_scenario
    async def scenario(group, clerk):
        was_locked = []

        def record(value):
            was_locked.append(tx._read_lock.locked())
            return value

        async def read():
            view = clerk.namespace("", codec=SimpleNamespace(encode=record, decode=record)).within(tx)
            view.put("a", b"1")
            for reader in tx, view:
                for method in reader.get_many, reader.multi_get, reader.get_entries:
                    await done(method(map(record, ["a"])))
            await done(view.get("a"))
            await done(view.get_entry("a"))
            await done(view.scan())

        tx = clerk.transaction()
        if isinstance(clerk, ShardClerk):
            with tx:
                await read()
        else:
            async with tx:
                await read()
        assert was_locked == [False] * 13


@against_one_group
async def test_a_task_of_its_own_may_begin_use_or_end_a_transaction(group, clerk):
    tx = await asyncio.create_task(clerk.transaction().__aenter__())
    assert await asyncio.wait_for(tx.incr("a"), 5) == 1
    assert await asyncio.create_task(tx.scan(prefix="a")) == [(b"a", b"1")]
    await asyncio.create_task(tx.__aexit__(None, None, None))
    assert group.value(b"a") == b"1"


@against_one_group
async def test_gathered_reads_are_all_rejected_and_leave_the_transaction_usable(group, clerk):
    async with clerk.transaction() as tx:
        for _ in ("from the servers", "cached"):
            calls = tx.incr("a"), tx.get("b"), tx.get_entry("c"), tx.scan(), tx.list_keys(), tx.count()
            errors = await asyncio.gather(*calls, return_exceptions=True)
            assert {type(each) for each in errors} == {TransactionMisused}
            with pytest.raises(TransactionMisused, match="get_many"):
                await asyncio.gather(tx.get("a"), tx.get("b"), tx.get("c"))
            assert await tx.get_many(["a", "b", "c"]) == dict.fromkeys("abc")
        tx["b"] = "1"
    assert (group.value(b"a"), group.value(b"b")) == (None, b"1")


@against_one_group
async def test_a_block_that_ends_during_a_read_commits_nothing(group, clerk):
    with pytest.raises(TransactionMisused, match="overlap"):
        async with clerk.transaction() as tx:
            tx["a"] = "1"
            group.gate.clear()
            unfinished = asyncio.create_task(tx.incr("b"))
            await asyncio.sleep(0.01)
    group.gate.set()
    with pytest.raises(TransactionClosed):
        await unfinished
    assert not await tx.settle()
    assert group.value(b"a") is None


@against_one_group
async def test_another_event_loop_may_write_but_not_read(group, clerk):
    async with clerk.transaction() as tx:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(tx.put, "a", "1").result()
            with pytest.raises(TransactionMisused, match="another event loop"):
                pool.submit(asyncio.run, tx.get("a")).result()
    assert group.value(b"a") == b"1"


@against_one_group
async def test_a_commit_that_another_event_loop_has_attempted_is_known_to_have_failed(group, clerk):
    tx = await clerk.transaction().__aenter__()
    tx["a"] = "1"
    with ThreadPoolExecutor(1) as pool, pytest.raises(TransactionMisused, match="another event loop"):
        pool.submit(asyncio.run, tx.__aexit__(None, None, None)).result()
    assert not await tx.settle()


@against_one_group
async def test_a_read_that_has_timed_out_leaves_the_transaction_usable(group, clerk):
    async with clerk.transaction() as tx:
        group.gate.clear()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(tx.get("a"), 0.1)
        group.gate.set()
        assert await tx.incr("a") == 1
    assert group.value(b"a") == b"1"


def test_a_block_that_fails_after_another_caller_has_committed_keeps_the_outcome(clerk, in_pool):
    with pytest.raises(ZeroDivisionError), clerk.transaction() as tx:
        tx["a"] = "1"
        in_pool(tx.__exit__, None, None, None)
        raise ZeroDivisionError
    assert tx.settle() and clerk.get("a") == b"1"


def test_an_interrupted_read_leaves_the_transaction_usable(clerk):
    """Python runs signal handlers when a function begins, so each of a read's functions is interrupted."""
    errors = []  # The program keeps them, and with them the frames of the reads.

    def interrupt(frame, event, argument):
        # Python ignores an exception in a generator that it closes.
        if event == "call" and frame.f_code.co_name != "<genexpr>" and next(calls) == attempt:
            raise TimeoutError

    with clerk.transaction() as tx:
        tx["a"] = "1"
        for attempt in range(100):
            calls = count()
            sys.setprofile(interrupt)
            try:
                tx.get("a")
            except TimeoutError as error:
                errors.append(error)
            finally:
                sys.setprofile(None)
            assert tx.get("a") == b"1", attempt
    assert 5 < len(errors) == next(calls)


def test_a_child_that_is_forked_during_a_write_of_another_thread_gets_an_error(clerk, monkeypatch):
    in_step = threading.Barrier(2)

    def pause(key, limits):
        in_step.wait(30)
        in_step.wait(30)
        return key

    monkeypatch.setattr("shardkv.client.txn.buffer.check_key", pause)
    with clerk.transaction() as tx, ThreadPoolExecutor(1) as pool:
        pool.submit(tx.put, b"a", "1")
        in_step.wait(30)
        if (child := os.fork()) == 0:
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(10)
                tx.put("b", "1")
            finally:
                os._exit(0 if isinstance(sys.exception(), ForkedClerk) else 1)
        in_step.wait(30)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
