"""Commands warn on stderr of effects that are easy to miss, and give no advice that cannot help."""

import asyncio
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv import AsyncShardClerk
from shardkv.admin.errors import UNREACHABLE, explain_error
from shardkv.cli.commands import history
from shardkv.cli.main import main
from shardkv.client.errors import Unavailable
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Retention
from shardkv.wire.calls import CertificateRejected
from tests.doubles import admin_session
from tests.sim.loop import run as run_in_virtual_time


def test_a_certificate_with_only_a_name_gets_a_warning(tmp_path) -> None:
    def warning(options):
        result = CliRunner().invoke(main, ["certs", str(tmp_path), *options.split()])
        assert result.exit_code == 0 and result.stdout.startswith("--tls-cert")
        return result.stderr

    assert "with --client" in warning("--name eve")
    for more in ("--client", "--redis", "--group 0", "--host localhost"):
        assert not warning(f"--name eve {more}")
    assert not warning("")


def test_one_certificate_is_not_created_for_two_proxies(tmp_path) -> None:
    result = CliRunner().invoke(main, ["certs", str(tmp_path), "--redis", "--http"])
    assert result.exit_code == 2 and "once for each proxy" in result.stderr
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("prefixes", "is_dropped"), [(["a/", "c/"], True), (["a/", "b"], False), ([""], False)]
)
def test_a_new_retention_rule_names_the_prefixes_that_it_drops(monkeypatch, prefixes, is_dropped) -> None:
    old = SimpleNamespace(retention=Retention((b"a/", b"b/"), 60, 10**6))
    session = admin_session(query=mock.AsyncMock(return_value=old))
    monkeypatch.setattr(history, "with_session", lambda controllers, work: asyncio.run(work(session)))
    monkeypatch.setattr(history, "set_rule", mock.AsyncMock(return_value=SimpleNamespace(config=old)))
    monkeypatch.setattr(history, "describe_change_logs", lambda overview: [])
    result = CliRunner().invoke(main, ["admin", "retain", *prefixes])
    assert result.exit_code == 0
    assert "the changes of 'b/' are no longer retained" in result.stderr if is_dropped else not result.stderr


@pytest.mark.parametrize("kind", [Unavailable, ControllerUnavailable])
def test_a_suspect_certificate_is_no_reason_to_start_a_cluster(kind) -> None:
    class Rejecting:
        async def call(self, address, *call):
            raise CertificateRejected(f"{address}: in any words", was_sent=False)

        async def close(self): ...

    async def fail():
        if kind is ControllerUnavailable:
            await ControllerClient(["c:1"], Rejecting(), Random(1)).query(None, 3)
        async with AsyncShardClerk(["c:1"], dialer=Rejecting()) as clerk:
            await clerk.get("key", timeout=3)

    with pytest.raises(kind) as failed:
        run_in_virtual_time(fail())
    message, status = explain_error(failed.value, is_local=True)
    assert status == UNREACHABLE and "shardkv up" not in message
    assert "shardkv up" in explain_error(kind("no controller replied"), is_local=True)[0]
