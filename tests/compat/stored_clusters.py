"""Unpacks the data that earlier versions stored (`stored/<commit>/`), and runs commands on it.

`stored/make.sh` created the sets from 0bab198 on. Each new version of a format adds a set, created by a commit
that had the old one.
"""

import base64
import json
import lzma
import os
import re
import socket
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from shardkv.testing import SHARDKV
from shardkv_ops.local.ports import LAST_PORT, reserve_ports

STORED = Path(__file__).with_name("stored")
ONE_OF_EACH = ("--groups", "1", "--replicas", "1", "--controllers", "1")


def expected(commit: str) -> Any:
    return json.loads(lzma.decompress((STORED / commit / "expected.json.xz").read_bytes()))


def unpack(commit: str, name: str, directory: Path) -> Path:
    """Unpack `data` or `backup` of that commit, or a release's data from "killed". Its processes get free
    ports, as after a move to another machine.
    """
    (packed,) = (STORED / commit).glob(f"{name}.tar.*")
    with tarfile.open(packed) as archive:
        archive.extractall(directory, filter="data")
        unpacked = directory / Path(archive.getnames()[0]).parts[0]
    manifest = unpacked / "cluster.json"
    if manifest.exists():
        text = manifest.read_text()
        old = sorted(set(re.findall(r"127\.0\.0\.1:(\d+)", text)), key=int)
        first = _free_ports(len(old))
        reserve_ports(range(first, first + len(old)))
        new = {before: str(first + place) for place, before in enumerate(old)}
        text = re.sub(r"127\.0\.0\.1:(\d+)", lambda found: f"127.0.0.1:{new[found[1]]}", text)
        manifest.write_text(text.replace('"/srv/shardkv/data/', f'"{directory}/data/'))
    return unpacked


def _free_ports(count: int) -> int:
    """Find ports above those of new clusters, because a stored cluster cannot choose others when it starts."""
    area = range(LAST_PORT, 32_700 - count, count)
    for place in range(len(area)):
        first = area[(os.getpid() + place) % len(area)]
        with ExitStack() as held, suppress(OSError):
            for port in range(first, first + count):
                held.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return first
    raise AssertionError("no ports are free")


def attempt(directory: Path, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a command in the folder that contains the cluster's `data`, without checking its exit status."""
    line, variables = [*SHARDKV, *words], os.environ | environment
    return subprocess.run(line, cwd=directory, capture_output=True, text=True, env=variables, timeout=600)


def run(directory: Path, *words: str, **environment: str) -> str:
    done = attempt(directory, *words, **environment)
    assert done.returncode == 0, f"shardkv {' '.join(words)}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout


def run_json(directory: Path, *words: str, **environment: str) -> Any:
    return json.loads(run(directory, *words, "-o", "json", **environment))


@contextmanager
def up(directory: Path, *options: str) -> Iterator[Path]:
    """Start the cluster in `directory`. A new one gets free ports."""
    directory.mkdir(exist_ok=True)
    try:
        run(directory, "up", "--detach", *options)
        yield directory
    finally:
        attempt(directory, "down")


def pairs(directory: Path) -> dict[bytes, bytes]:
    return as_bytes(run_json(directory, "scan"))


def as_bytes(documents: list[dict[str, Any]]) -> dict[bytes, bytes]:
    """Decode the output of `scan -o json`, which is text, or base64 for binary data."""

    def value(found: Any) -> bytes:
        return base64.b64decode(found["base64"]) if isinstance(found, dict) else found.encode()

    return {value(each["key"]): value(each["value"]) for each in documents}
