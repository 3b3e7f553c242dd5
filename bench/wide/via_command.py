"""The adapters for the commands `shardkv` and `etcdctl`. Their times include the start of the process."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from bench.wide.addresses import Site
from bench.wide.data import Pairs

Word = str | bytes | Path


class ViaProcess:
    """What the two commands have in common."""

    _program: list[str]
    _environment: dict[str, str]

    def run(self, *arguments: Word, script: bytes = b"") -> bytes:
        # With a timeout, `subprocess` would poll for the exit, and add up to 50 ms.
        command = [*self._program, *arguments]
        done = subprocess.run(command, env=self._environment, input=script, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout

    def close(self) -> None:
        pass

    def get(self, key: bytes) -> bytes:
        return self.run("get", key)

    def put(self, key: bytes, value: bytes) -> None:
        self.run("put", key, value)

    def lock(self, name: bytes) -> None:
        self.run("lock", name, "--", "true")


def format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")


class ViaCommand(ViaProcess):
    def __init__(self, site: Site) -> None:
        self._program = [sys.executable, "-m", "shardkv"]
        self._environment = os.environ | {"SHARDKV_CONTROLLERS": site.controllers}
        self._secret = f"--secret-file={site.secret_file}"

    def scan(self, start: bytes, end: bytes, keys: int) -> int:
        return self.run("scan", start, end).count(b"\n")

    def list_keys(self, prefix: bytes) -> int:
        return self.run("ls", prefix).count(b"\n")

    def count(self, prefix: bytes) -> int:
        return int(self.run("count", "--prefix", prefix))

    def put_ttl(self, key: bytes, value: bytes, ttl: int) -> None:
        self.run("put", key, value, "--ttl", str(ttl))

    def cas(self, key: bytes, expected: bytes, value: bytes) -> bool:
        self.run("cas", key, expected, value)  # It fails unless the value matches.
        return True

    def delete(self, key: bytes) -> None:
        self.run("delete", key)

    def incr(self, key: bytes) -> int:
        return int(self.run("incr", key))

    def atomic(self, pairs: Pairs) -> None:
        self.run("tx", script=b"".join(b"put %s '%s'\n" % pair for pair in pairs))

    def delete_prefix(self, prefix: bytes) -> int:
        return json.loads(self.run("delete", "--prefix", prefix, "-o", "json"))["deleted"]

    @contextmanager
    def watch(self, prefix: bytes) -> Iterator[Callable[[bytes], None]]:
        def wait_for(key: bytes) -> None:
            assert process.stdout is not None
            while json.loads(process.stdout.readline()).get("key") != key.decode():
                pass

        command = [*self._program, "watch", prefix.decode(), "-o", "json"]
        with subprocess.Popen(command, env=self._environment, stdout=subprocess.PIPE) as process:
            try:
                yield wait_for
            finally:
                process.kill()

    def history(self, prefix: bytes, since: float) -> int:
        return self.run("history", prefix, "--since", format_time(since)).count(b"\n")

    def undo(self, prefix: bytes, since: float) -> None:
        self.run("undo", prefix, "--since", format_time(since), "--yes")

    def backup(self, folder: Path) -> None:
        self.run("backup", "create", folder, self._secret)

    def restore(self, folder: Path) -> None:
        self.run("restore", folder, self._secret)

    def dump(self, prefix: bytes, file: Path) -> None:
        self.run("dump", "--prefix", prefix, file)

    def load(self, file: Path) -> None:
        self.run("load", file)


class ViaEtcdctl(ViaProcess):
    """It prints a key and its value on two lines."""

    def __init__(self, site: Site) -> None:
        self._program = ["etcdctl", "--endpoints", site.leader]
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD")}

    def scan(self, start: bytes, end: bytes, keys: int) -> int:
        return self.run("get", start, end).count(b"\n") // 2

    def list_keys(self, prefix: bytes) -> int:
        return self.run("get", "--prefix", "--keys-only", prefix).count(b"\n") // 2

    def count(self, prefix: bytes) -> int:
        return int(self.run("get", "--prefix", "--count-only", "--write-out", "fields", prefix).split()[-1])

    def delete(self, key: bytes) -> None:
        self.run("del", key)

    def delete_prefix(self, prefix: bytes) -> int:
        return int(self.run("del", "--prefix", prefix))

    def backup(self, folder: Path) -> None:
        self.run("snapshot", "save", folder / "snapshot.db")
