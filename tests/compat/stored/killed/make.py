"""Stores a cluster of an earlier release that was killed during a move, with two prepared transactions.

    PYTHONPATH=CODE_OF_THE_RELEASE python -P tests/compat/stored/killed/make.py RELEASE

It writes RELEASE.tar.xz beside this file, and uses only what every release since 0.2 has. Shard 1 is moving
from the *source* to the *target*, which also owns shard 2. The signals below fix the order of the
steps. A bad moment can still spoil a set, which `test_killed.py` then reports.
"""

import json
import os
import runpy
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from shardkv import ShardClerk

HERE = Path(__file__).resolve().parent
CONTENTS = runpy.run_path(str(HERE / "contents.py"))
# The clerk connects to a group by deleting an absent key, and commits its writes once it gets a line.
TRANSACTION = """
import ast, sys
from shardkv import ShardClerk

writes, absent = ast.literal_eval(sys.argv[2])
clerk = ShardClerk([sys.argv[1]], timeout=60.0)
for key in absent:
    clerk.delete(key)
print(flush=True)
input()
with clerk.transaction() as transaction:
    for key, value in writes.items():
        transaction.put(key, value)
"""


def shardkv(*words):
    return subprocess.check_output([sys.executable, "-P", "-m", "shardkv", *words], text=True, timeout=120)


def run_briefly(process, seconds):
    os.kill(process["pid"], signal.SIGCONT)
    time.sleep(seconds)
    os.kill(process["pid"], signal.SIGSTOP)


def wait_for_log(process, text, pause=time.sleep):
    deadline = time.monotonic() + 30
    while not any(text in path.read_bytes() for path in Path(process["data"]).glob("wal-*")):
        assert time.monotonic() < deadline, f"group {process['gid']} has not logged {text}"
        pause(0.002)


def begin_transaction(stack, controller, writes, absent):
    command = [sys.executable, "-P", "-c", TRANSACTION, controller, repr((writes, absent))]
    program = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    stack.callback(program.kill)
    program.stdout.readline()
    return program


def commit(program):
    program.stdin.write(b"\n")
    program.stdin.flush()


def kill(processes):
    for process in processes:
        with suppress(ProcessLookupError):
            os.kill(process["pid"], signal.SIGKILL)


def run_and_kill(stack):
    sizes = "--groups", "2", "--replicas", "1", "--controllers", "1", "--shards", "2"
    shardkv("up", "--detach", "--port", "0", "--auto", "off", *sizes)
    manifest = json.loads(Path("data/cluster.json").read_text())
    stack.callback(kill, manifest["processes"])
    (controller,) = manifest["controllers"]
    moving, staying = json.loads(shardkv("admin", "query", "-o", "json"))["shards"]
    by_gid = {process["gid"]: process for process in manifest["processes"]}
    source, target = by_gid[moving["gid"]], by_gid[staying["gid"]]

    clerk = stack.enter_context(ShardClerk([controller], timeout=10.0))
    if hasattr(clerk, "lock"):  # This raises the feature level of 0.3 and 0.5. Version 0.2 has no TTLs.
        for key in CONTENTS["EXPIRING"]:
            clerk.put(key, CONTENTS["BEFORE"][key], ttl=9 * 365 * 86400)
    for key, value in CONTENTS["BEFORE"].items():
        if clerk.get(key) is None:
            clerk.put(key, value)
    committed = begin_transaction(stack, controller, CONTENTS["COMMITTED"], [*CONTENTS["COMMITTED"]])
    # This clerk has no connection to the target, and a stopped target will not complete the handshake.
    aborted = begin_transaction(stack, controller, CONTENTS["ABORTED"], [min(CONTENTS["ABORTED"])])

    move = [sys.executable, "-P", "-m", "shardkv", "admin", "move", str(moving["id"]), str(target["gid"])]
    mover = stack.enter_context(subprocess.Popen(move))
    stack.callback(mover.kill)
    # From here on, the target is stopped. Clerks soon close their connections to it, so the rest must be quick.
    wait_for_log(target, b"moved/0", pause=partial(run_briefly, target))

    for key, value in CONTENTS["DURING"].items():
        clerk.delete(key) if value is None else clerk.put(key, value)
    for program, writes in (aborted, CONTENTS["ABORTED"]), (committed, CONTENTS["COMMITTED"]):
        commit(program)
        wait_for_log(source, writes[min(writes)])
    kill([source, by_gid[0]])
    aborted.kill()
    time.sleep(0.2)  # The clerk may send to the target later than to the source.
    committed.send_signal(signal.SIGSTOP)
    os.kill(target["pid"], signal.SIGCONT)  # The other half of one transaction is waiting in its socket.
    wait_for_log(target, CONTENTS["COMMITTED"][max(CONTENTS["COMMITTED"])])


def store(release, directory):
    manifest = Path("data/cluster.json")
    plan = json.loads(manifest.read_text().replace(directory, "/srv/shardkv"))
    for process in plan["processes"]:
        process.update(pid=0, started_as=[], started_in="")
    manifest.write_text(json.dumps(plan, indent=1))
    with tarfile.open(HERE / f"{release}.tar.xz", "w:xz") as archive:
        archive.add("data", filter=lambda member: None if Path(member.name).name in ("log", "LOG") else member)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        with ExitStack() as stack:
            run_and_kill(stack)
        time.sleep(1)  # The killed processes are not our children, so we cannot wait for them.
        store(sys.argv[1], directory)
