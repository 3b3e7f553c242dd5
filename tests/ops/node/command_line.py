"""Runs commands in the test process, against real nodes whose files are in the working directory."""

import pytest
from click.testing import CliRunner

from shardkv.wire.security.tls import Tls
from shardkv_ops.cli.main import main
from tests.ops.cli.commands import forget


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    """This applies to all tests of a module that imports it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shardkv_ops.cli.run.node.configure", lambda *_: None)


def run(line):
    forget()
    return CliRunner().invoke(main, line.split())


def assert_fails(line, cause):
    result = run(line)
    assert result.exit_code and cause in result.stderr, result.output


def files(name):
    return f"--tls-cert {name}.pem --tls-key {name}.key --tls-ca pki/ca.pem"


def tls(name):
    return Tls(f"{name}.pem", f"{name}.key", "pki/ca.pem")


def succeed(line):
    result = run(line)
    assert result.exit_code == 0, result.output
    return result.stdout
