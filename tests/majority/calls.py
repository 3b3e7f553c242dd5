"""The rows of the clerk. The blocking clerk is generated from the asynchronous one, and stands for both."""

import os
import time

from shardkv.client import Claim, ShardClerk, Unavailable
from tests.helpers import clerk_methods as table
from tests.majority.cells import WORKS, Cells, Kind, Refusal, Row
from tests.majority.cluster import HIGH, KEYS, LOW, Cluster

NO_MAP = Refusal(Unavailable, "no controller replied")

ALWAYS = Cells(dead=WORKS, frozen=WORKS, no_controllers=WORKS, narrow=WORKS, expired=WORKS, slow_dns=WORKS)
# A running clerk has the shard map. A new one needs the controllers for it, and `history` for the latest one.
WITH_CONTROLLERS = ALWAYS._replace(no_controllers=NO_MAP)


def call(name: str, cells: Cells, does_its_job) -> Row:
    """A row whose function takes a clerk and the cluster, and returns whether the result is right."""

    def run(cluster: Cluster) -> None:
        assert does_its_job(cluster.clerk(), cluster), "the result is wrong"

    return Row(f"clerk.{name}", run, cells, (Kind.FOR_CLERKS,))


def sample_call(method: table.Method) -> Row:
    def does_its_job(clerk, cluster) -> bool:
        samples = {table.KEY: "key", table.KEYS: KEYS, table.VALUE: cluster.value}
        samples |= {table.START: "", table.END: "", table.PREFIX: "data/"}
        result = table.blocking_result_of(method.call(clerk, samples))
        if callable(method.returns):
            return method.returns(result, cluster)
        return result == table.filled(method.returns, samples)

    return call(method.name, ALWAYS, does_its_job)


def write_batch(clerk, cluster) -> bool:
    with clerk.batch() as batch:
        for key, value in cluster.data.items():
            batch.put(key, value)
    return clerk.count(prefix="data/") == len(KEYS)


def write_atomically(clerk, cluster) -> bool:
    return (
        clerk.atomic()
        .put(LOW, cluster.data[LOW])
        .put(HIGH, cluster.data[HIGH])
        .put("a", cluster.value)
        .commit()
    )


def copy_both(tx) -> bool:
    tx.put("a", tx.get(HIGH))
    tx.put("z", tx.get(LOW))
    return True


def in_block(clerk, cluster) -> bool:
    with clerk.transaction() as tx:
        copy_both(tx)
    return clerk.get("z") == cluster.data[LOW]


def settle(clerk, _) -> bool:
    never_sent = Claim(bytes(range(16)), 1, LOW, int(1000 * time.time()))
    return clerk.settle(never_sent) is False


def read_snapshot(clerk, cluster) -> bool:
    with clerk.snapshot() as snapshot:
        return dict(snapshot.scan(prefix="data/")) == cluster.data


def watch(clerk, cluster) -> bool:
    with clerk.watch("data/") as events:
        missing = dict(cluster.data)
        while missing:
            missing.pop(getattr(events.next(timeout=60), "key", None), None)
        clerk.put("data/new", "1")
        while getattr(events.next(timeout=60), "key", None) != b"data/new":
            pass
    return clerk.delete("data/new")


def mirror(clerk, cluster) -> bool:
    with clerk.mirror("data/") as copy:
        return dict(copy) == cluster.data


def list_deletions(clerk, cluster) -> bool:
    changes = clerk.history("data/", since=0, allow_gaps=True)
    return cluster.data.items() <= {(change.key, change.previous) for change in changes if change.value is None}


def undo_deletions(clerk, cluster) -> bool:
    changes = clerk.history("data/", since=0, allow_gaps=True)
    since = min(change.time for change in changes if change.value is None and change.key in KEYS)
    return clerk.undo("data/", since=since).counts["restored"] == len(KEYS)


def holds(lock) -> bool:
    with lock:
        return lock.held


def find_holder(clerk, _) -> bool:
    with clerk.lock("job", text="here"):
        return clerk.holder("job").text == "here"


def work_off_a_job(clerk, cluster) -> bool:
    with clerk.queue("jobs") as queue:
        queue.put(cluster.value)
        (job,) = queue.take()
        queue.finish(job)
        return job.payload == cluster.value and queue.size() == 0


def read_with(clerk: ShardClerk) -> bool:
    with clerk:
        return clerk.get(LOW) is not None


def close(_, cluster) -> bool:
    """Closing releases the clerk's locks. This is the last row, because the running clerk ends here."""
    clerk = cluster.clerk()
    lock = clerk.lock("closed")
    lock.acquire()
    clerk.close()
    return not lock.held


# These methods need more than their sample calls, so they have their own rows below.
EXCEPTIONS = {"delete_if", "delete_range", "delete_prefix", "history", "undo"}
ROWS = [
    *(sample_call(method) for method in table.METHODS if method.name not in EXCEPTIONS),
    call("put", ALWAYS, lambda clerk, c: clerk.put("key", c.value, keep_ttl=True) is None),
    call("get", ALWAYS, lambda clerk, c: clerk.get("key", consistency="any") == c.value),
    call("get", ALWAYS, lambda clerk, c: clerk.get("key", consistency="stale") == c.value),
    call("delete_if", ALWAYS, lambda clerk, _: clerk.delete_if("key", clerk.get_entry("key").version)),
    call("put", ALWAYS, lambda clerk, c: clerk.put("key", c.value) is None),
    call("namespace", ALWAYS, lambda clerk, c: clerk.namespace(b"data/").get(b"00") == c.data[LOW]),
    call("snapshot", ALWAYS, read_snapshot),
    call("watch", ALWAYS, watch),
    call("mirror", ALWAYS, mirror),
    call("delete_prefix", ALWAYS, lambda clerk, _: clerk.delete_prefix("data/") == len(KEYS)),
    call("history", WITH_CONTROLLERS, list_deletions),
    call("undo", WITH_CONTROLLERS, undo_deletions),
    call("batch", ALWAYS, write_batch),
    call("atomic", ALWAYS, write_atomically),
    call("transaction", ALWAYS, in_block),
    call("transact", ALWAYS, lambda clerk, _: clerk.transact(copy_both)),
    call("transactional", ALWAYS, lambda clerk, _: clerk.transactional()(copy_both)()),
    call("settle", ALWAYS, settle),
    call("delete_range", ALWAYS, lambda clerk, _: clerk.delete_range("e", "zz") == 2),
    call("lock", ALWAYS, lambda clerk, _: holds(clerk.lock("lock"))),
    call("semaphore", ALWAYS, lambda clerk, _: holds(clerk.semaphore("slots", 2))),
    call("register", ALWAYS, lambda clerk, _: holds(clerk.register("service", "here"))),
    call("queue", ALWAYS, work_off_a_job),
    call("holder", ALWAYS, find_holder),
    call("answered_by_group", ALWAYS, lambda clerk, _: clerk.get(LOW) and clerk.answered_by_group()),
    call("from_env", WITH_CONTROLLERS, lambda *_: read_with(ShardClerk.from_env())),
    call(
        "from_url",
        WITH_CONTROLLERS,
        lambda *_: read_with(ShardClerk.from_url(f"shardkv://{os.environ['SHARDKV_CONTROLLERS']}?timeout=8")),
    ),
    call("close", ALWAYS, close),
]
