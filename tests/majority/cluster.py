"""What the rows of the table need from a cluster, whether it is simulated or real."""

import json
import os
import shlex
from contextlib import ExitStack
from operator import itemgetter
from pathlib import Path
from random import Random
from unittest import mock

from click.testing import CliRunner

from shardkv.client import ShardClerk
from shardkv_ops.cli.main import main
from tests.helpers.waiting import until
from tests.majority.cells import Condition, Kind
from tests.ops.cli.commands import forget

# The data set. Its halves are in different groups, if there are two.
KEYS = [b"data/%02d" % n for n in range(40)]
LOW, MIDDLE, HIGH = KEYS[0], KEYS[20], KEYS[-1]
VALUE_BYTES, LARGE_VALUE_BYTES = 100, 100_000  # Over a narrow link, the data set has 4 MB.
OUTAGE_TIMEOUT_SECONDS = 1  # Without controllers, a command waits for its whole timeout.


class CommandFailed(Exception):
    def __init__(self, status: int, message: str, stdout: str = "") -> None:
        super().__init__(message)
        self.status, self.stdout = status, stdout


class ErrorReply(Exception):
    """The error that a Redis client gets."""


class Cluster:
    """A new cluster in the working directory. It is healthy until `impair` brings about its condition.

    A command line may name its attributes, as in `admin node can-stop {faulty_host}`.
    """

    addresses: list[str]  # The clients' address list.
    faulty_addresses: list[str]  # These are on the faulty machine, or belong to the controllers that are down.

    def __init__(self, kind: Kind, condition: Condition) -> None:
        self.kind, self.condition = kind, condition
        value_bytes = LARGE_VALUE_BYTES if condition is Condition.NARROW else VALUE_BYTES
        self.data = {key: Random(key).randbytes(value_bytes // 2).hex().encode() for key in KEYS}
        self.value = b"v" * (10 * value_bytes)  # Over a narrow link, this is almost the largest value.
        self.option = ""  # Each command line gets this option.
        self.stack = ExitStack()

    def __enter__(self) -> Cluster:
        with self.stack:
            self.stack.enter_context(mock.patch.dict(os.environ))
            self.stack.callback(forget)
            self._write_files()
            self.start()
            if self.kind not in (Kind.UNFOUNDED, Kind.UPGRADED, Kind.MAP_LOST):
                self._fill()
            self.stack = self.stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self.stack.close()

    def start(self) -> None:
        """Start the processes, and set the environment variables that name them."""
        raise NotImplementedError

    def impair(self) -> None:
        """Bring about the condition, and wait until each group that has a majority has a leader."""
        raise NotImplementedError

    def repair(self) -> None:
        """Start or resume all processes, and wait until they have caught up."""
        raise NotImplementedError

    def _write_files(self) -> None:
        lines = [json.dumps({"key": key.decode(), "value": value.decode()}) for key, value in self.data.items()]
        Path("data.jsonl").write_text("\n".join(lines) + "\n")
        Path("value").write_bytes(self.value)
        Path("script").write_text("add a/count 1\nadd z/count 1\n")

    def _fill(self) -> None:
        self.run("admin auto off")
        self.run(f"admin split {self.shard_of(MIDDLE)['id']} {MIDDLE.decode()} --wait")
        if len(self.json("admin query")["groups"]) > 1:
            self.run(f"admin move {self.shard_of(MIDDLE)['id']} {3 - self.shard_of(LOW)['gid']} --wait")
        self.run("load data.jsonl")
        self.run("backup create ./earlier")
        if self.kind is Kind.FOR_CLERKS:
            self.run("admin retain data/")
            self.running_clerk = self.new_clerk()
            self.running_clerk.get(LOW)

    # ---- Clients

    def run(self, line: str) -> str:
        """Run a command in this process, and return its output. Raises CommandFailed."""
        forget()
        arguments = shlex.split(f"{self.expand(line)} {self.option}")
        result = CliRunner().invoke(main, arguments, catch_exceptions=False)
        if result.exit_code:
            raise CommandFailed(result.exit_code, " ".join(result.output.split()), result.stdout)
        return result.stdout

    def expand(self, line: str) -> str:
        return line.format_map(_Attributes(self))

    def json(self, line: str):
        try:
            return json.loads(self.run(f"{line} -o json"))
        except CommandFailed as failure:
            if line != "status" or "error" in json.loads(failure.stdout):
                raise
            return json.loads(failure.stdout)  # Its verdict is critical, as during an election.

    def new_clerk(self) -> ShardClerk:
        return self.stack.enter_context(ShardClerk.from_env())

    def clerk(self) -> ShardClerk:
        """A new clerk, which has yet to find the faulty machine. Without controllers, a running one."""
        return self.running_clerk if self.condition is Condition.NO_CONTROLLERS else self.new_clerk()

    def until(self, condition, seconds: float = 60):
        """Wait until `condition` returns something true, and return that. A command may fail meanwhile."""
        failure = None

        def attempt():
            nonlocal failure
            try:
                return condition()
            except CommandFailed as error:
                failure = error
                return None

        return until(attempt, seconds, poll_seconds=0.3, describe=lambda: f"timed out: {failure}")

    # ---- Queries

    def shard_of(self, key: bytes) -> dict:
        config = self.json("admin query")
        return [shard for shard in config["shards"] if _start_of(shard) <= key][-1]

    def state(self) -> list:
        """Everything that a refused command must leave as it is."""
        if self.kind in (Kind.UNFOUNDED, Kind.MAP_LOST):
            return self.foundings()
        levels = {
            gid: max(replica["level"] for replica in replicas.values() if replica)
            for gid, replicas in self.json("status")["groups"].items()
        }
        return [
            levels,
            *map(self.json, ["admin query", "admin user list", "admin move-rate", "admin revoke --list"]),
            itemgetter("mode", "pinned")(self.json("admin auto")),
            self.json("admin retain")["prefixes"],
            self.run("scan") if self.kind is not Kind.FOR_CLERKS else "",
            [path.read_text() for path in Path().glob("data/secret")],
        ]

    def foundings(self) -> list:
        raise NotImplementedError

    @property
    def faulty_host(self) -> str:
        return self.addresses[0].partition(":")[0]


def _start_of(shard: dict) -> bytes:
    start = shard["start"]
    return start.encode() if isinstance(start, str) else b"\xff"  # Only high boundaries are not UTF-8.


class _Attributes(dict):
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def __missing__(self, name: str):
        return getattr(self._cluster, name)
