"""The hint in an error fits the input and the cluster."""

from random import Random
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv import AsyncShardClerk
from shardkv.client.errors import DeadlineExceeded, Unavailable
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.wire.calls import CertificateRejected
from shardkv.wire.rpc.interface import Dialer
from shardkv_ops.admin.errors import UNREACHABLE, explain_error
from shardkv_ops.cli.main import main
from tests.sim.loop import run as run_in_virtual_time


def error_of(line):
    result = CliRunner().invoke(main, line.split())
    return result.exit_code, result.stderr


def test_a_duration_that_is_too_short_without_a_unit_gets_a_hint():
    status, text = error_of("admin retain a/ --for 24")
    assert status == 2 and "24 has no unit, so it counts as seconds, and the minimum is 60s" in text
    for given in "24s", "-1", "nan":
        status, text = error_of(f"admin retain a/ --for {given}")
        assert status == 2 and "Invalid value for '--for'" in text and "has no unit" not in text


@pytest.mark.parametrize("error", [Unavailable, DeadlineExceeded, ControllerUnavailable])
@pytest.mark.parametrize(
    ("controllers", "is_local"),
    [
        ("127.0.0.1:1,[::1]:1,localhost:1", True),
        ("node-1:7400", False),
        ("localhost:1,node-2:1", False),
        ("127.0.0.2:1", False),
    ],
)
def test_shardkv_up_is_suggested_only_for_a_cluster_on_this_machine(monkeypatch, error, controllers, is_local):
    monkeypatch.setattr("shardkv_ops.cli.data.keys.open_clerk", mock.Mock(side_effect=error("no reply")))
    monkeypatch.setenv("SHARDKV_CONTROLLERS", controllers)
    status, text = error_of("get k")
    assert status == 3 and ("shardkv up" in text) == is_local


def test_one_certificate_is_not_created_for_two_proxies(tmp_path) -> None:
    result = CliRunner().invoke(main, ["certs", str(tmp_path), "--redis", "--http"])
    assert result.exit_code == 2 and "once for each proxy" in result.stderr
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("kind", [Unavailable, ControllerUnavailable])
def test_a_suspect_certificate_is_no_reason_to_start_a_cluster(kind) -> None:
    class Rejecting(Dialer):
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
