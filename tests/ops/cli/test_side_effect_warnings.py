"""Commands that succeed warn of effects that are easy to miss."""

import asyncio

import pytest
from click.testing import CliRunner

from shardkv.shardctrler.access.accounts import Accounts
from shardkv_addons.backup.admin.restore_settings import restore_users
from shardkv_ops.cli.main import main
from tests.doubles import admin_session


def test_a_certificate_with_only_a_name_gets_a_warning(tmp_path) -> None:
    def warning(options):
        result = CliRunner().invoke(main, ["certs", str(tmp_path), *options.split()])
        assert result.exit_code == 0 and result.stdout.startswith("--tls-cert")
        return result.stderr

    assert "with --client" in warning("--name eve")
    for more in ("--client", "--redis", "--group 0", "--host localhost"):
        assert not warning(f"--name eve {more}")
    assert not warning("")


@pytest.mark.parametrize("has_tls", [True, False])
def test_a_restore_with_tls_warns_of_later_revocations(has_tls):
    tls = object() if has_tls else None
    _, warning = asyncio.run(restore_users(admin_session(), Accounts(), tls=tls))
    assert ("revocations made after the backup were not restored" in warning) == has_tls
