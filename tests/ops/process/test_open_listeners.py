"""`serve` refuses to let other machines do everything, unless it is told to. No process starts here."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv_ops.cli.main import main
from shardkv_ops.cli.run import serve

HOSTS = {"debian": ["127.0.1.1"], "both": ["127.0.0.1", "10.0.0.1"], "typo": []}


@pytest.fixture(params=["controller", "group --gid 1 --controllers 127.0.0.1:1"])
def starts(request, monkeypatch, tmp_path):
    """A function that returns whether the command with these options would start its server."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(serve, "run", lambda options: None)
    monkeypatch.setattr(serve, "resolve_blocking", lambda host, timeout: HOSTS[host])

    def starts(options, **variables):
        result = CliRunner().invoke(main, f"serve {request.param} --id 1 --data d {options}", env=variables)
        if result.exit_code:
            assert "--no-access-control or SHARDKV_NO_ACCESS_CONTROL=1" in result.stderr, result.output
        return not result.exit_code

    return starts


def test_only_loopback_needs_no_protection(starts):
    for address in ("127.0.0.1:1", "[::1]:1", "localhost:1", "debian:1", "10.0.0.1:1 --listen 127.0.0.1:1"):
        assert starts(f"--peers {address}"), address
    for address in ("10.0.0.1:1", "both:1", "typo:1", "127.0.0.1:1 --listen 0.0.0.0:1"):
        assert not starts(f"--peers {address}") and not starts(f"--join {address}"), address


def test_a_secret_the_option_or_the_variable_allows_any_address(starts):
    Path("key").write_text("0123456789abcdef" * 4)
    assert starts("--peers 10.0.0.1:1 --secret-file key")
    assert starts("--peers 10.0.0.1:1 --no-access-control")
    assert starts("--peers 10.0.0.1:1", SHARDKV_NO_ACCESS_CONTROL="1")
    assert not starts("--peers 10.0.0.1:1", SHARDKV_NO_ACCESS_CONTROL="0")
    assert not starts("--peers 10.0.0.1:1 --require-protection", SHARDKV_NO_ACCESS_CONTROL="1")
