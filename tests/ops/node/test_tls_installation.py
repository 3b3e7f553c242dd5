"""`node --install` checks TLS files as a running node does, and changes nothing if they fail."""

import asyncio
from contextlib import closing
from unittest import mock

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519

from shardkv.access.accounts import ACCOUNTS, AccountsFollower
from shardkv.shardctrler import nodes_pb2, shardctrler_pb2
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.security.auth import certificate_id
from shardkv.wire.security.tls import summarize
from shardkv.wire.status import NodeReport
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.node import systemd, tls_installation
from shardkv_ops.process.directory.identity import open_data
from shardkv_ops.process.file_names import NODE_FILE
from tests.ops.cli.commands import forget
from tests.ops.node.command_line import run
from tests.ops.node.processes import PORTS
from tests.wire.own_ca import CLIENT, SERVER, new_ca, new_leaf, revocation_list, write_files

ROOT, OTHER = new_ca("root"), new_ca("other")
EXPIRED = new_ca("issuing", ROOT, days=-0.5)


@pytest.fixture
def install(tmp_path, monkeypatch):
    """A function that returns the command's error, or "" if it has installed the files."""
    monkeypatch.setattr(systemd, "check_machine", lambda *_: None)
    monkeypatch.setattr(systemd, "check_join", mock.AsyncMock())
    monkeypatch.setattr(systemd.NODE, "config", tmp_path / "node.toml")
    monkeypatch.setattr(systemd.NODE, "credentials", tmp_path / "installed")
    port = free_port_base(PORTS)

    def install(chain, trusted=(ROOT,), crl=None):
        tls = write_files(tmp_path / "given", chain, trusted, crl)
        files = " ".join(f"--tls-{name} {path}" for name, path in tls.files().items())
        node = f"--address 127.0.0.1 --port {port} --join 127.0.0.1:{port} --data {tmp_path}/data --slots 1"
        with mock.patch.object(systemd.NODE, "install") as copied:
            result = run(f"node --install {node} {files}")
        assert copied.called == (result.exit_code == 0), result.output
        return result.stderr if result.exit_code else ""

    yield install
    forget()


@pytest.fixture
def data(tmp_path, monkeypatch):
    """The directory of a node that has run before."""
    monkeypatch.setattr("shardkv_ops.node.checks.decode_node_file", lambda _: nodes_pb2.NodeFile())
    monkeypatch.setattr("shardkv_ops.node.checks.check_address", lambda *_: None)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / NODE_FILE).touch()
    return tmp_path / "data"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("chain", "cause"),
    [
        ([new_leaf(ROOT, usages=[SERVER])], "does not allow clientAuth"),
        ([new_leaf(ROOT, usages=[CLIENT])], "not valid for a server"),
        ([new_leaf(ROOT, begins=1)], "not valid yet"),
        ([new_leaf(EXPIRED), EXPIRED], "has expired"),
        ([new_leaf(ROOT, key_usage="key_agreement")], "gRPC clients reject it"),
    ],
)
def test_unusable_files_are_not_installed(chain, cause, install):
    assert cause in install(chain)


@pytest.mark.costly
def test_a_revoked_certificate_is_not_installed(install, data):
    listed, stored = new_leaf(ROOT), new_leaf(ROOT)
    revoke = shardctrler_pb2.Revoke(certificates=[{"id": certificate_id(summarize(stored.certificate))}])
    store = mock.AsyncMock(side_effect=(data / ACCOUNTS).write_bytes)
    asyncio.run(AccountsFollower(None, store, secured=True).update(Accounts().with_revocations(revoke, "")))
    assert "the cluster has revoked it" in install([stored])
    assert "lists it as revoked" in install([listed], crl=revocation_list(ROOT, listed))
    assert "it has expired" in install([listed], crl=revocation_list(ROOT, days=-1))
    assert not install([listed], crl=revocation_list(ROOT))


def test_a_cluster_that_never_suited_grpc_can_renew_its_certificates(install, tmp_path):
    write_files(tmp_path / "installed", [new_leaf(ROOT, key=ed25519.Ed25519PrivateKey.generate())], [ROOT])
    assert not install([new_leaf(ROOT, key=ed25519.Ed25519PrivateKey.generate())])


@pytest.mark.costly
def test_only_a_stopped_node_gets_a_new_ca_at_once_or_loses_a_dialled_host(
    install, data, tmp_path, monkeypatch
):
    hosts = ["127.0.0.1", "kv.example.com"]
    write_files(tmp_path / "installed", [new_leaf(ROOT, hosts=hosts)], [ROOT])
    report = NodeReport(dialled_hosts=hosts)
    monkeypatch.setattr(tls_installation, "fetch_node_report", mock.AsyncMock(return_value=report))
    with closing(open_data(data)):
        assert "has not trusted so far" in install([new_leaf(OTHER, hosts=hosts)], [ROOT, OTHER])
        assert "lacks the host kv.example.com" in install([new_leaf(ROOT)])
        assert not install([new_leaf(ROOT, hosts=hosts)], [ROOT, OTHER])
    assert not install([new_leaf(OTHER)], [OTHER])
