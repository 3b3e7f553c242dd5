"""Errors and warnings give the advice that fits the input and the cluster."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv.admin.restore_settings import restore_users
from shardkv.cli.main import main
from shardkv.client.errors import DeadlineExceeded, Unavailable
from shardkv.shardctrler.client import ControllerUnavailable
from tests.doubles import admin_session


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
    monkeypatch.setattr("shardkv.cli.commands.data.open_clerk", mock.Mock(side_effect=error("no reply")))
    monkeypatch.setenv("SHARDKV_CONTROLLERS", controllers)
    status, text = error_of("get k")
    assert status == 3 and ("shardkv up" in text) == is_local


@pytest.mark.parametrize("has_tls", [True, False])
def test_a_restore_with_tls_warns_of_later_revocations(has_tls):
    tls = object() if has_tls else None
    session = admin_session(import_state=mock.AsyncMock(return_value=("", "")))
    store = SimpleNamespace(get_chunk=mock.AsyncMock(return_value=b""))
    manifest = SimpleNamespace(controllers="digest")
    _, warning = asyncio.run(restore_users(session, store, manifest, is_merging=False, tls=tls))
    assert ("revocations made after the backup were not restored" in warning) == has_tls
