"""Runs every blocking call and command twice: `python blocking_calls.py gevent|windows PID…`.

First the cluster replies, and each call must complete. Then the processes with these ids are suspended, and
each call must end with Ctrl-C, long before its timeout. Under gevent, another greenlet delivers it, which shows
that the call lets others run. Otherwise another thread raises the signal, as Windows does.
"""

import sys

IS_GEVENT = sys.argv[1] == "gevent"
if IS_GEVENT:
    from gevent import monkey

    monkey.patch_all()

import os  # noqa: E402
import signal  # noqa: E402
import threading  # noqa: E402
import time  # noqa: E402
from pathlib import Path  # noqa: E402

sys.path.append(str(Path(__file__).parents[2]))

from shardkv import ANY_VERSION, Claim, ShardClerk  # noqa: E402
from shardkv.client.core.runtime import waiting  # noqa: E402
from shardkv_ops.cli.main import main  # noqa: E402
from tests.helpers import clerk_methods as table  # noqa: E402

SIGSTOP, INTERRUPTED = 19, 130  # The imitation of Windows hides the signal's name.
clerk = ShardClerk(os.environ["SHARDKV_CONTROLLERS"].split(","), timeout=600)


class Open:
    """The objects that the calls use. They are opened while the cluster replies."""

    def __init__(self):
        self.snapshot, self.watch = clerk.snapshot(), clerk.watch("quiet/")
        self.mirror = clerk.mirror("mirrored/")
        self.lock, self.registration = clerk.lock("held", ttl=600), clerk.register("service", "", ttl=600)
        self.lock.acquire()
        self.registration.acquire()
        self.queue = clerk.queue("jobs", ttl=600)
        self.queue.put("job")
        (self.job,) = self.queue.take()


def sample_call(method):
    samples = {table.KEY: "k", table.KEYS: ["k", "l"], table.VALUE: "1"}
    start, end = ("x", "y") if method.permission is table.WRITE else ("", "")
    samples |= {table.START: start, table.END: end, table.PREFIX: start}
    return lambda: table.blocking_result_of(method.call(clerk, samples))


def use(manager, call=lambda _: None):
    with manager as value:
        call(value)


def contend():
    """Take turns on a lock. Threads switch often meanwhile, which exposes a lost wake-up."""

    def work():
        for _ in range(15):
            use(clerk.lock("contended"))

    interval, workers = sys.getswitchinterval(), [threading.Thread(target=work) for _ in range(8)]
    sys.setswitchinterval(1e-5)
    for step in (threading.Thread.start, threading.Thread.join):
        for worker in workers:
            step(worker)
    sys.setswitchinterval(interval)


def lose_lock():
    (lock := clerk.lock("broken", ttl=2)).acquire()
    clerk.delete("broken")
    assert lock.lost.wait()


def wait_for_a_change():
    """While the cluster is suspended, the other thread's write never ends."""
    value = os.urandom(8)
    threading.Thread(target=clerk.put, args=("mirrored/other", value), daemon=True).start()
    assert objects.mirror.wait(lambda: objects.mirror.get("mirrored/other") == value)


def command(line):
    def run():
        try:
            main([*line.split(), "--timeout", "600"])
        except SystemExit as ended:
            if ended.code == INTERRUPTED:
                raise KeyboardInterrupt from None
            if ended.code:
                raise

    return run


# `shardkv lock` is missing, because it needs POSIX and waits in a process of its own.
COMMANDS = [
    *("put c 1", "get c", "append c 1", "cas c 11 2", "put-if-absent d 1", "incr c", "expire c 600", "ttl c"),
    *("delete d", "scan c", "ls", "count", "delete-range x y", "holder held", "dump --prefix c dump.jsonl"),
    *("load keys.jsonl", "tx script", "watch c --limit 1", "top --count 1 -o json", "status", "admin query"),
    "queue jobs",
]
CALLS = {
    **{method.name: sample_call(method) for method in table.METHODS},
    "pop": lambda: (clerk.put("popped", "1", keep_ttl=True), clerk.pop("popped")),
    "batch": lambda: use(clerk.batch(), lambda batch: batch.put("k", "1")),
    "atomic": lambda: clerk.atomic().put("k", "1").commit(),
    "transaction": lambda: use(clerk.transaction(), lambda tx: tx.put("k", "1")),
    "transact": lambda: clerk.transact(lambda tx: tx.get("k")),
    "transactional": lambda: clerk.transactional()(lambda tx: tx.scan())(),
    "settle": lambda: clerk.settle(Claim(os.urandom(16), 1, b"k", int(1000 * time.time()))),
    "namespace": lambda: clerk.namespace("n/").get("k"),
    "limits": lambda: use(ShardClerk(clerk._controllers, 600), ShardClerk.limits),
    "holder": lambda: clerk.holder("held"),
    "lock": lambda: use(clerk.lock("free")),
    "semaphore": lambda: use(clerk.semaphore("slots", 2)),
    "register": lambda: use(clerk.register("other", "")),
    "snapshot": lambda: use(clerk.snapshot()),
    "watch": lambda: next(clerk.watch("k")),
    "mirror": lambda: use(clerk.mirror("k")),
    "Snapshot.get": lambda: objects.snapshot.get("k"),
    "Snapshot.get_entry": lambda: objects.snapshot.get_entry("k"),
    "Snapshot.scan": lambda: list(objects.snapshot.scan()),
    "Snapshot.count": lambda: objects.snapshot.count(),
    "Watch.next": lambda: objects.watch.next(),
    "Mirror.put_if": lambda: objects.mirror.put_if("mirrored/own", "1", ANY_VERSION),
    "Mirror.delete_if": lambda: objects.mirror.delete_if("mirrored/own", ANY_VERSION),
    "Mirror.wait": wait_for_a_change,
    "queue": lambda: clerk.queue("jobs").put("job"),
    "Queue.take": lambda: objects.queue.take(),
    "Queue.stats": lambda: objects.queue.stats(),
    "Queue.finish": lambda: objects.queue.finish(objects.job),
    "Lock.update": lambda: objects.registration.update("new"),
    **{f"shardkv {line}": command(line) for line in COMMANDS},
    "Lock.release": lambda: objects.lock.release(),
}
NEVER_WAIT_FOR_SERVERS = {"answered_by_group", "close", "from_env", "from_url"}


def is_waiting(frame):
    while IS_GEVENT and frame is not None and "gevent" in frame.f_code.co_filename:
        frame = frame.f_back
    return frame is not None and Path(frame.f_code.co_filename).name in ("waiting.py", "blocking_stream.py")


def press_ctrl_c(caller):
    """Interrupt the caller once it has been in one wait for a while."""
    seen = None
    while (
        frame := caller.gr_frame if IS_GEVENT else sys._current_frames()[caller]
    ) is not seen or not is_waiting(frame):
        seen = frame
        time.sleep(0.02)
    if IS_GEVENT:
        sys.modules["gevent"].kill(caller, KeyboardInterrupt)
    else:
        signal.raise_signal(signal.SIGINT)


def interrupt(name, call):
    caller = sys.modules["gevent"].getcurrent() if IS_GEVENT else threading.get_ident()
    print("interrupting", name, flush=True)
    try:
        threading.Thread(target=press_ctrl_c, args=(caller,), daemon=True).start()
        call()
    except KeyboardInterrupt:
        return
    raise AssertionError(f"{name} has not waited")


missing = {name for name in dir(ShardClerk) if not name.startswith("_")} - CALLS.keys() - NEVER_WAIT_FOR_SERVERS
assert not missing, f"add these methods to tests/helpers/clerk_methods.py: {missing}"
signal.signal(signal.SIGINT, signal.default_int_handler)
Path("keys.jsonl").write_text('{"key": "e", "value": "1"}\n')
Path("script").write_text("put e 2\n")

waiting.SLICE_SECONDS = 600  # A lost wake-up must not go unnoticed.
objects = Open()
for call in (*CALLS.values(), contend, lose_lock):
    call()

waiting.SLICE_SECONDS = 0.05
objects.registration.release()
objects = Open()
objects.watch.next()
for pid in sys.argv[2:]:
    os.kill(int(pid), SIGSTOP)
for name, call in {"Lock.lost.wait": objects.lock.lost.wait, **CALLS}.items():
    interrupt(name, call)
print("all were interrupted", flush=True)
os._exit(0)
