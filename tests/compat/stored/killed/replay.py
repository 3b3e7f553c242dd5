"""Replays the logs of a stored cluster, and prints the digest of each state.

    PYTHONPATH=CODE_OF_THE_LAST_RELEASE python -P tests/compat/stored/killed/replay.py DATA_DIRECTORY

Take the digests of a new set from a release, so that they do not depend on the code that they check.
"""

import hashlib
import json
import sys
from contextlib import closing, contextmanager
from pathlib import Path

from shardkv.raft.disk import RealDirectory
from shardkv.raft.wal import read_log
from shardkv.shardctrler.machine import ControllerMachine

try:  # Release 0.18 has everything below `shardkv`. Delete in 0.20.
    from shardkv.process.serving.wiring import RocksStore
except ModuleNotFoundError:
    from shardkv_ops.process.serving.wiring import RocksStore


def apply_tail(machine, directory):
    """Every group has one replica, so its whole log is committed."""
    machine.apply([entry for entry in read_log(directory).entries if entry.index > machine.applied.index])


@contextmanager
def replayed_group(data, gid):
    with (
        closing(RealDirectory(data / f"group-{gid}-0")) as directory,
        closing(RocksStore(directory, gid).open()) as machine,
    ):
        apply_tail(machine, directory)
        yield machine


def digests(data):
    with closing(RealDirectory(data / "controller-0")) as directory:
        controller = ControllerMachine(directory)
        controller.recover()
        apply_tail(controller, directory)
    found = {"controllers": hashlib.sha256(controller.dump()).hexdigest()[:32]}
    for gid in 1, 2:
        with replayed_group(data, gid) as machine:
            digest = hashlib.sha256()
            for key, value in machine.engine.scan(b"a", b"\xff"):
                digest.update(b"%d %d %s%s" % (len(key), len(value), key, value))
            found[f"group {gid}"] = digest.hexdigest()[:32]
    return found


if __name__ == "__main__":
    print(json.dumps(digests(Path(sys.argv[1]))))
