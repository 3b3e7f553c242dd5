"""Each file that people edit is read alike in every encoding and line ending, or is rejected by name."""

import os
import re

import click
import pytest
from click.testing import CliRunner

from shardkv.__main__ import trim_environment
from shardkv.client._sync import driver
from shardkv.client.endpoint import from_environment, from_url
from shardkv.wire.security.tls import BadCertificate, Tls, TlsFiles
from shardkv_addons.backup.release_0_1 import newest_replicas
from shardkv_addons.backup.stores.encryption import make_key_file, read_key_file
from shardkv_addons.backup.stores.open import open_store
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared.options import find_controllers, read_token
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.process.secret_file import read_secrets, write_secrets
from tests.check.sources import ROOT
from tests.client.one_group import OneGroup
from tests.helpers.saved_files import FORMS, forms
from tests.ops.cli.commands import COMMANDS, forget
from tests.wire.certificates import certify, write_revocations

TOKEN, SECRETS = "UB0t6dMCV3Pe3yNToqRzxvhSQKiCQxfuw2N0Izaydq0", ["s" * 43, "t" * 43 + "="]
CONFIG = re.sub("(?m)^tls.*\n", "", (ROOT / "deploy/systemd/group-1.toml").read_text())


def tokens(path):
    return read_token(path), from_url(f"shardkv://127.0.0.1:1?user=app&token_file={path}").login.token


def secrets(path):
    before = read_secrets(path), from_url(f"shardkv://127.0.0.1:1?secret_file={path}").login
    write_secrets(path, SECRETS[1:])
    return before, path.read_text().split("\n")[-2:], "# ours" in path.read_text()


def cluster_here(path):
    data = path.parent / "data"
    data.mkdir()
    path.rename(data / "cluster.json")
    return find_controllers(None), Cluster.load(data).addresses("controller", 0), newest_replicas(data)


def options(path):
    return COMMANDS["serve", "group"].make_context("group", ["--config", str(path)]).params


def written(path):
    group = OneGroup()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(driver, "TcpDialer", lambda **_: group)
        done = CliRunner().invoke(main, ["tx", str(path), "--controllers", "127.0.0.1:1"])
    assert done.exit_code == 0, done.output
    return [group.value(key.encode()) for key in ("a", "grüße")]


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The files that shardkv itself creates."""
    directory = tmp_path_factory.mktemp("made")
    node = certify(directory, "node")
    write_revocations(directory / "crl.pem", directory)
    make_key_file(directory / "backup.key")
    cluster = Cluster(directory)
    cluster.plan(controllers=1, groups=0, replicas=0, port=7600)
    cluster.save()
    return directory, Tls(node.cert, node.key, node.ca, directory / "crl.pem")


TEXTS = {  # The keys are the options that name the files, or else descriptions.
    "token_file": (lambda made: f"# of the app\n{TOKEN}\n", tokens),
    "secret_file": (lambda made: "\n".join(["# ours", *SECRETS, ""]), secrets),
    "config": (lambda made: CONFIG, options),
    "script": (lambda made: 'put a "1 2" # two\nput grüße "für €"\n', written),
    "key_file": (lambda made: (made / "backup.key").read_text(), lambda path: read_key_file(path).id),
    "cluster.json": (lambda made: (made / "cluster.json").read_text(), cluster_here),
}
NO_PEM = ("by Notepad", "by PowerShell", "by an old Mac")
PEM = ("tls_cert", "tls_key", "tls_ca", "tls_crl")


def test_every_option_that_names_a_text_file_is_tested():
    named = {
        parameter.name
        for command in COMMANDS.values()
        for parameter in command.params
        if isinstance(parameter.type, click.File)
        or (isinstance(parameter.type, click.Path) and not parameter.type.dir_okay)
    }
    assert named - {"file"} == {name for name in TEXTS if "." not in name and " " not in name} | {*PEM}


@pytest.mark.processes
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("what", TEXTS)
def test_a_file_is_read_alike_in_each_form(what, form, made, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    forget()
    text_of, read = TEXTS[what]
    found = []
    for name in ("as it is", form):
        directory = tmp_path / f"{len(found)}"
        directory.mkdir()
        monkeypatch.chdir(directory)
        (directory / "file").write_bytes(forms(text_of(made[0]))[name])
        found.append(read(directory / "file"))
    assert found[0] == found[1] and found[0]


@pytest.mark.processes
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("what", PEM)
def test_a_certificate_is_read_or_rejected_by_name(what, form, made, tmp_path):
    """PEM is ASCII: OpenSSL and other programs that use the files read no UTF-16."""
    _, tls = made
    files = {name: getattr(tls, name.removeprefix("tls_")) for name in PEM}
    changed = tmp_path / "changed.pem"
    changed.write_bytes(forms(files[what].read_text())[form])
    files[what] = changed
    message = ""
    try:
        TlsFiles(Tls(*files.values()))
    except BadCertificate as error:
        message = str(error)
    assert not message or ("changed.pem" in message and (form in NO_PEM or "UTF" in form))


def test_windows_line_endings_in_the_environment_are_stripped(monkeypatch, tmp_path):
    """`. archive.env` keeps them, and they must not become part of a directory name."""
    (tmp_path / "token").write_text(TOKEN)
    variables = {
        "CONTROLLERS": "127.0.0.1:1\r",
        "USER": "app\r",
        "TOKEN_FILE": f"{tmp_path}/token\r",
        "TIMEOUT": "5\r",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"SHARDKV_{name}", value)
    found = from_environment({f"SHARDKV_{name}": value for name, value in variables.items()})
    trim_environment()
    assert found == from_environment(os.environ)
    assert (found.login.name, found.login.token, found.timeout) == ("app", TOKEN, 5)
    assert open_store(f"{tmp_path}/backups\r").url == f"file://{tmp_path}/backups"
