"""Real processes with a guessable secret, with a read-only one, and behind a forwarded port."""

import asyncio
from collections.abc import Iterator

import pytest

from bench.live import LiveCluster, attempt
from shardkv.wire.util.address import split_address

pytestmark = pytest.mark.processes

WEAK = "a" * 32


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        yield cluster


def test_status_warns_about_a_guessable_secret_until_it_is_renewed(live: LiveCluster) -> None:
    live.cluster().stop_all()
    live.secret_file.write_text(WEAK)
    live.up()
    status = attempt(live, "status").stdout
    assert "(and 1 more) accepts a secret that is easy to guess" in status and WEAK not in status
    live.run("admin", "access", "renew-secret")
    assert "easy to guess" not in attempt(live, "status").stdout


def test_a_login_through_a_forwarded_port_names_the_cause_and_the_cure(live: LiveCluster) -> None:
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
        finally:
            writer.close()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection(*split_address(live.controllers[0]))
        await asyncio.gather(copy(reader, to_server), copy(from_server, writer), return_exceptions=True)

    async def put() -> str:
        async with await asyncio.start_server(forward, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            return (await asyncio.to_thread(attempt, live, "put", "a", "b", "--controllers", address)).stderr

    error = asyncio.run(put())
    assert "through a forwarded port" in error and "or use TLS" in error


def test_access_control_needs_force_if_the_secret_cannot_be_renewed(live: LiveCluster) -> None:
    # Permissions do not stop root, but a directory in place of the file stops any user.
    moved = live.secret_file.rename(live.secret_file.with_name("moved"))
    live.secret_file.mkdir()
    login = "--secret-file", str(moved)
    live.run("admin", "user", "add", "root", "--role", "admin", *login)
    refused = attempt(live, "admin", "access", "enable", *login).stderr
    assert "cannot write its secret file" in refused and "--force" in refused
    assert not live.json("admin", "user", "list", *login)["enabled"]
    forced = attempt(live, "admin", "access", "enable", "--force", *login)
    assert forced.returncode == 1 and "access control is on, but" in forced.stderr
    assert live.json("admin", "user", "list", *login)["enabled"], "the old secret is still accepted"
    live.secret_file.rmdir()
    moved.rename(live.secret_file)
