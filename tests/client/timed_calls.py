"""One use of each public call of a clerk, by the kind of its timeout."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress

from shardkv.client import AsyncShardClerk
from shardkv.client._async.transactions import AsyncTransaction
from shardkv.client.errors import Claim
from tests.helpers.clerk_methods import END, KEY, KEYS, METHODS, PREFIX, START, VALUE, WRITE, Method, result_of

LOW, HIGH = b"\x01k", b"\xfek"  # They lie in different groups.
MANY = [prefix + b"%d" % n for prefix in (LOW, HIGH) for n in range(5)]
Call = Callable[[AsyncShardClerk, float | None], Awaitable[object]]
FOR_READS = {KEY: LOW, KEYS: MANY, VALUE: "1", START: b"", END: b"", PREFIX: b""}
FOR_WRITES = FOR_READS | {START: b"\x02", END: b"\xfd", PREFIX: b"\x02"}
PAGED = {"scan", "scan_entries", "list_keys", "ttls", "history", "undo"}


def timed(method: Method) -> Call:
    samples = FOR_WRITES if method.permission is WRITE else FOR_READS
    return lambda c, t: result_of(method.call(c, samples, timeout=t))


async def enter(block: AbstractAsyncContextManager) -> None:
    await block.__aenter__()


def in_transaction(step: Callable[[AsyncTransaction], Awaitable[object]]) -> Call:
    async def call(clerk: AsyncShardClerk, timeout: float | None) -> None:
        with suppress(StopAsyncIteration):
            async with clerk.transaction(timeout=timeout) as tx:
                await step(tx)
                raise StopAsyncIteration  # The commit would be another call.

    return call


async def write_both(tx: AsyncTransaction) -> None:
    tx[LOW] = tx[HIGH] = "1"


async def commit_block(clerk: AsyncShardClerk, timeout: float | None) -> None:
    async with clerk.transaction(timeout=timeout) as tx:
        await write_both(tx)


async def batch(clerk: AsyncShardClerk, timeout: float | None) -> None:
    async with clerk.batch() as writes:
        writes.put(LOW, "1")
        writes.put(HIGH, "1")


def outcome_handle_of(clerk: AsyncShardClerk) -> Claim:
    return Claim(bytes(range(16)), 1, LOW, clerk._core.clocks.highest_ms)


async def settle_transaction(clerk: AsyncShardClerk, timeout: float | None) -> None:
    tx = clerk.transaction()
    tx._claim = outcome_handle_of(clerk)
    await tx.settle(timeout=timeout)


WITH_OWN_TIMEOUT: dict[str, Call] = {
    **{f"clerk.{method.name}": timed(method) for method in METHODS if method.name not in PAGED},
    "clerk.holder": lambda c, t: c.holder("nobody", timeout=t),
    "clerk.snapshot": lambda c, t: enter(c.snapshot(timeout=t)),
    "clerk.settle": lambda c, t: c.settle(outcome_handle_of(c), timeout=t),
    "clerk.transaction": commit_block,
    "clerk.transactional": lambda c, t: c.transactional(timeout=t)(write_both)(),
    "atomic.commit": lambda c, t: c.atomic().add(LOW).add(HIGH).commit(timeout=t),
    "atomic.execute": lambda c, t: c.atomic().add(LOW).add(HIGH).execute(timeout=t),
    "tx.get": in_transaction(lambda tx: tx.get(LOW)),
    "tx.get_many": in_transaction(lambda tx: tx.get_many(MANY)),
    "tx.multi_get": in_transaction(lambda tx: tx.multi_get(MANY)),
    "tx.count": in_transaction(lambda tx: tx.count()),
    "tx.incr": in_transaction(lambda tx: tx.incr(LOW)),
    "tx.get_entry": in_transaction(lambda tx: tx.get_entry(LOW)),
    "tx.get_entries": in_transaction(lambda tx: tx.get_entries(MANY)),
    "tx.scan": in_transaction(lambda tx: tx.scan()),
    "tx.settle": settle_transaction,
}


# The timeout of these calls is for each page or request, so they last longer while a slow cluster makes
# progress.
WITH_TIMEOUT_PER_PAGE: dict[str, Call] = {
    **{f"clerk.{method.name}": timed(method) for method in METHODS if method.name in PAGED},
    "tx.list_keys": in_transaction(lambda tx: tx.list_keys()),
    "clerk.mirror": lambda c, t: c.mirror(LOW, timeout=t),
    "clerk.queue": lambda c, t: c.queue("jobs").take(timeout=t),
}


WITH_CLERKS_TIMEOUT: dict[str, Call] = {
    "clerk.lock": lambda c, t: enter(c.lock("lock")),
    "clerk.semaphore": lambda c, t: enter(c.semaphore("semaphore", 3)),
    "clerk.register": lambda c, t: enter(c.register("registration", "here")),
    "clerk.watch": lambda c, t: anext(aiter(c.watch(LOW)), None),
    "clerk.transact": lambda c, t: c.transact(write_both),
    "batch.execute": batch,
}


CALLS = WITH_OWN_TIMEOUT | WITH_TIMEOUT_PER_PAGE | WITH_CLERKS_TIMEOUT

WITHOUT_REQUEST = {
    *(
        f"clerk.{name}"
        for name in ("answered_by_group", "atomic", "batch", "from_env", "from_url", "namespace")
    ),
    *(
        f"atomic.{name}"
        for name in (
            "add",
            "append",
            "close",
            "delete",
            "expect",
            "expect_absent",
            "expect_version",
            "expire",
            "put",
            "require",
        )
    ),
    *(f"tx.{name}" for name in ("add", "append", "delete", "expire", "put", "require")),
    *(
        f"batch.{name}"
        for name in ("append", "cas", "delete", "expire", "incr", "put", "put_if", "put_if_absent")
    ),
}
