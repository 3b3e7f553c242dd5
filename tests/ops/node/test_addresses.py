"""A node judges its address by what it resolves to, and stays in the directory that it has locked."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from shardkv_ops.local.ports import free_port_base
from shardkv_ops.node import addresses, supervisor
from shardkv_ops.node.data_directory import DataDirectory
from shardkv_ops.node.options import SupervisorOptions
from shardkv_ops.process.directory.identity import CannotStart

OWN = {"0.0.0.0", "127.0.0.1", "127.0.1.1", "10.0.0.1", "10.0.0.9"}  # The machine can bind these.


@pytest.fixture(autouse=True)
def names(tmp_path, monkeypatch):
    """The name server's table. As in Debian, the machine's own name `debian` resolves to loopback."""
    table = {"debian": ["127.0.1.1"], "node1": ["10.0.0.1"], "node2": ["10.0.0.2"]}

    async def look_up(host):
        return table.get(host, [] if host.isalpha() else [host])

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(addresses, "look_up", look_up)
    monkeypatch.setattr(addresses, "_is_own", OWN.__contains__)
    monkeypatch.setattr(addresses, "LOOKUP_SECONDS", 0)
    return table


def check(host, listen="", join="", secret_file=Path("secret")):
    joined = (f"{join or host}:7400",)
    options = SupervisorOptions(host, 7400, joined, Path("data"), 1, listen=listen, secret_file=secret_file)
    return asyncio.run(addresses.check_addresses(options))


@pytest.mark.parametrize(
    ("host", "listen"), [("node1", ""), ("127.0.0.1", "0.0.0.0"), ("debian", "0.0.0.0"), ("node2", "127.0.0.1")]
)
def test_a_node_that_other_machines_can_reach_needs_credentials(host, listen):
    assert check(host, listen) == ([listen or "10.0.0.1"], True)
    with pytest.raises(CannotStart, match="needs TLS"):
        check(host, listen, secret_file=None)


def test_a_name_on_loopback_serves_only_nodes_of_the_same_machine():
    assert check("debian", secret_file=None) == (["127.0.1.1"], False)
    with pytest.raises(CannotStart, match="so node2 could not reach the node"):
        check("debian", join="node2")
    assert check("debian", "0.0.0.0", join="node2") == (["0.0.0.0"], True)


@pytest.mark.parametrize(("host", "cause"), [("node2", "add --listen 0.0.0.0"), ("typo", "does not resolve")])
def test_a_name_of_no_interface_is_rejected(host, cause):
    with pytest.raises(CannotStart, match=cause):
        check(host)


def test_a_running_node_moves_only_to_a_network_address_of_its_machine(monkeypatch):
    replies = iter([["10.0.0.1"], [], ["127.0.1.1"], ["10.0.0.2"], ["10.0.0.9"]])

    async def look_up(host):
        return next(replies)

    monkeypatch.setattr(addresses, "look_up", look_up)
    assert asyncio.run(addresses.wait_for_new_ips("node1", ["10.0.0.1"])) == ["10.0.0.9"]


def test_a_node_without_credentials_stays_on_one_of_its_loopback_addresses(names, monkeypatch):
    names["debian"] = ["127.0.0.1", "127.0.1.1"]
    port, watched = free_port_base(40), []

    async def wait_for_new_ips(host, listening):
        watched.append((await addresses.look_up(host), listening))
        return listening

    async def check_join(dialer, join): ...

    async def run(self, stopping, until):
        names["debian"] = ["10.0.0.1"]
        await until()
        stopping.set()

    monkeypatch.setattr(supervisor, "wait_for_new_ips", wait_for_new_ips)
    monkeypatch.setattr(supervisor, "check_join", check_join)
    monkeypatch.setattr(supervisor.Supervisor, "run", run)
    options = SupervisorOptions("debian", port, (f"debian:{port}",), Path("data").absolute(), 1)
    asyncio.run(supervisor.supervise(options, lambda: None))
    assert watched == [(["127.0.0.1"], ["127.0.0.1"])]


def test_a_node_writes_only_to_its_locked_directory_and_notices_another_at_its_path(tmp_path):
    path, moved = tmp_path / "data", tmp_path / "moved"
    with closing(DataDirectory(path)) as directory:
        directory.check_path()
        path.rename(moved)
        for make_another in (lambda: None, path.mkdir):
            make_another()
            with pytest.raises(CannotStart, match="no longer leads to the directory"):
                directory.check_path()
        asyncio.run(directory.replace("node", b"identity"))
    assert (moved / "node").read_bytes() == b"identity" and not list(path.iterdir())
