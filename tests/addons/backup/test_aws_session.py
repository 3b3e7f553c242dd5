"""The credentials, the endpoint and the region for S3 are those that AWS's own tools would use.

The tests read the destination from a presigned URL, which is computed locally. The metadata service is
disabled, or is a loopback server of the test.
"""

import asyncio
import json
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock
from urllib.parse import parse_qs, urlsplit

import obstore
import pytest
from botocore.httpsession import URLLib3Session

from shardkv_addons.backup.cli.archive_service import _s3_environment, install_archiver
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.stores.object_store import ObjectStore, open_object_store
from shardkv_ops.admin.errors import Failed
from shardkv_ops.node import systemd
from tests.addons.backup.object_servers import NAMES, Bucket, serving
from tests.helpers.saved_files import FORMS, forms
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions

CONFIG = """
[default]
region = eu-west-1
endpoint_url = https://127.0.0.1:1

[profile nested]
region = eu-north-1
endpoint_url = https://127.0.0.1:1
services = private

[services private]
sqs =
  endpoint_url = https://127.0.0.1:9
s3 =
  addressing_style = path
  endpoint_url = http://127.0.0.1:2

[profile dangling]
services = missing

[profile typo]
endpoint_url = 127.0.0.1:1
"""
GENERAL, FOR_S3 = {"AWS_ENDPOINT_URL": "http://127.0.0.1:3"}, {"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:4"}


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A home directory and an environment without any settings."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1")  # obstore itself has this variable.
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".aws").mkdir()


@pytest.fixture(params=["keys in the environment", "keys in the profile"])
def config(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    keys = {"aws_access_key_id": "id", "aws_secret_access_key": "key"}
    if request.param == "keys in the environment":
        for name, value in keys.items():
            monkeypatch.setenv(name.upper(), value)
    else:
        lines = "".join(f"{name} = {value}\n" for name, value in keys.items())
        profiles = ("default", "nested", "dangling", "typo")
        (tmp_path / ".aws/credentials").write_text("".join(f"[{name}]\n{lines}" for name in profiles))
    (tmp_path / ".aws/config").write_text(CONFIG)
    return tmp_path / ".aws/config"


def destination(store: ObjectStore) -> tuple[str, str]:
    """The host that a request would go to, and the region that it would be signed for."""
    url = urlsplit(obstore.sign(store._inner, "GET", "x", timedelta(seconds=5)))
    return url.netloc, parse_qs(url.query)["X-Amz-Credential"][0].split("/")[2]


@pytest.mark.costly
@pytest.mark.usefixtures("config")
@pytest.mark.parametrize(
    ("environment", "options", "expected"),
    [
        ({}, ("", ""), ("127.0.0.1:1", "eu-west-1")),
        ({"AWS_PROFILE": "nested"}, ("", ""), ("127.0.0.1:2", "eu-north-1")),
        (GENERAL | {"AWS_DEFAULT_REGION": "ap-south-1"}, ("", ""), ("127.0.0.1:3", "ap-south-1")),
        (
            {"AWS_DEFAULT_REGION": "ap-south-1", "AWS_REGION": "us-west-2"},
            ("", ""),
            ("127.0.0.1:1", "us-west-2"),
        ),
        ({"AWS_ENDPOINT_URL": "http://my_store:1"}, ("", ""), ("my_store:1", "eu-west-1")),
        (
            {"AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "true"},
            ("", ""),
            ("s3.eu-west-1.amazonaws.com", "eu-west-1"),
        ),
        (GENERAL | FOR_S3, (GENERAL["AWS_ENDPOINT_URL"], ""), ("127.0.0.1:4", "eu-west-1")),
        (FOR_S3 | {"AWS_REGION": "us-west-2"}, ("http://127.0.0.1:5", "own"), ("127.0.0.1:5", "own")),
    ],
)
def test_options_override_the_environment_and_that_overrides_the_profile(
    environment: dict[str, str],
    options: tuple[str, str],
    expected: tuple[str, str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert destination(open_object_store("s3://bucket/place", *options)) == expected


@pytest.mark.usefixtures("config")
@pytest.mark.parametrize(("profile", "error"), [("dangling", r"\[services missing\]"), ("typo", "not an http")])
def test_a_broken_endpoint_is_an_error_and_not_amazon(
    profile: str, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_PROFILE", profile)
    with pytest.raises(BackupError, match=error):
        open_object_store("s3://bucket/place", "", "")


def test_an_object_reaches_the_plain_http_store_of_a_profile(config: Path) -> None:
    kept: dict[str, bytes] = {}
    with serving(kept) as port:
        config.write_text(f"[profile default]\nendpoint_url = http://127.0.0.1:{port}\n")
        store = open_object_store("s3://bucket/place", "", "")
        assert destination(store)[0] == f"127.0.0.1:{port}"
        asyncio.run(store.put(NAMES[0], b"data"))
    assert kept == {f"/bucket/place/{NAMES[0]}": b"data"}


# ---- Credentials

KEYS = "aws_access_key_id = {0}\naws_secret_access_key = {0}-secret\n"
STORE = "http://127.0.0.1:1"


def key_of(store: ObjectStore) -> str:
    """The id of the key that would sign a request."""
    query = urlsplit(obstore.sign(store._inner, "GET", "x", timedelta(seconds=5))).query
    return parse_qs(query)["X-Amz-Credential"][0].split("/")[0]


def opened(endpoint: str = STORE) -> ObjectStore:
    return open_object_store("s3://bucket/place", endpoint, "")


def role(key: str, **lifetime: float) -> bytes:
    """The reply of a service that has a role's credentials."""
    expiration = (datetime.now(UTC) + timedelta(**lifetime)).isoformat()
    return json.dumps(
        {"AccessKeyId": key, "SecretAccessKey": "s", "Token": "t", "Expiration": expiration}
    ).encode()


@pytest.fixture
def container(monkeypatch):
    """The paths of a server that has the role of a container."""
    kept = {"/role": role("container", hours=6)}
    with serving(kept) as port:
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"http://127.0.0.1:{port}/role")
        yield kept


@pytest.mark.usefixtures("container")
def test_the_environment_comes_before_the_profile_and_that_before_a_role(tmp_path, monkeypatch):
    assert key_of(opened()) == "container"
    (tmp_path / ".aws/credentials").write_text(f"[default]\n{KEYS.format('plain')}")
    (tmp_path / ".aws/config").write_text(f"[profile own]\n{KEYS.format('own')}[profile bare]\nregion = a\n")
    assert key_of(opened()) == "plain"
    for profile, key in (("own", "own"), ("bare", "container")):
        monkeypatch.setenv("AWS_PROFILE", profile)
        assert key_of(opened()) == key
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "first")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "s")
    assert key_of(opened()) == "first"


@pytest.mark.usefixtures("container")
@pytest.mark.parametrize(
    ("section", "error"),
    [
        ("[profile other]", r"profile \(own\) could not be found"),
        ("[profile own]\nrole_arn = a", "source_profile"),
    ],
)
def test_a_role_does_not_replace_a_profile_that_is_missing_or_broken(section, error, tmp_path, monkeypatch):
    (tmp_path / ".aws/config").write_text(section)
    monkeypatch.setenv("AWS_PROFILE", "own")
    with pytest.raises(BackupError, match=error):
        opened()


def test_missing_credentials_are_reported():
    with pytest.raises(BackupError, match="set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"):
        opened()


def test_an_instance_gets_its_role_from_the_metadata_service(monkeypatch):
    class Metadata(Bucket):
        def do_PUT(self):
            self._answer(200, b"session")

    path = "/latest/meta-data/iam/security-credentials/"
    with serving({path: b"name", f"{path}name": role("instance", hours=6)}, bucket=Metadata) as port:
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
        assert key_of(opened()) == "instance"
        assert "AWS_ACCESS_KEY_ID" not in _s3_environment(None, STORE, "")


def test_credentials_are_renewed_before_they_expire(container):
    container["/role"] = role("old", minutes=4)
    store = opened()
    assert key_of(store) == "old"
    container["/role"] = role("new", hours=6)
    until(lambda: key_of(store) == "new")


def test_a_store_without_logins_needs_no_credentials(monkeypatch):
    monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
    with serving(kept := {}) as port:
        asyncio.run(opened(f"http://127.0.0.1:{port}").put(NAMES[0], b"data"))
    assert len(kept) == 1


@pytest.mark.parametrize("form", FORMS)
def test_a_profile_is_read_in_each_form_or_rejected_by_name(form, tmp_path):
    (tmp_path / ".aws/credentials").write_bytes(forms(f"[default]\n{KEYS.format('own')}")[form])
    try:
        found = key_of(opened())
    except BackupError as error:
        found = str(error)
    assert found == "own" or ".aws/credentials: save it as UTF-8" in found


@pytest.mark.usefixtures("container")
def test_a_service_gets_the_keys_of_a_profile_but_not_those_of_a_role(tmp_path):
    assert "AWS_ACCESS_KEY_ID" not in _s3_environment(None, STORE, "")
    (tmp_path / ".aws/config").write_text(f"[default]\nregion = eu-west-1\n{KEYS.format('own')}")
    expected = {"AWS_SECRET_ACCESS_KEY": "own-secret", "AWS_REGION": "eu-west-1", "AWS_ENDPOINT_URL_S3": STORE}
    assert expected.items() <= _s3_environment(None, STORE, "").items()


@pytest.mark.usefixtures("config")
@pytest.mark.parametrize(
    ("profile", "default_profile", "region"), [("", "", "eu-west-1"), ("nested", "typo", "eu-north-1")]
)
def test_the_first_variable_that_is_not_empty_names_the_profile(profile, default_profile, region, monkeypatch):
    monkeypatch.setenv("AWS_PROFILE", profile)
    monkeypatch.setenv("AWS_DEFAULT_PROFILE", default_profile)
    assert destination(opened())[1] == region


@pytest.mark.parametrize(("expiration", "error"), [("2020-01-01T00:00:00Z", "expired"), ("soon", "soon")])
def test_exported_credentials_that_are_not_valid_are_reported(expiration, error, monkeypatch):
    """`aws configure export-credentials --format env` sets these variables."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, "a")
    monkeypatch.setenv("AWS_CREDENTIAL_EXPIRATION", expiration)
    with pytest.raises(BackupError, match=error):
        opened()


# ---- Credentials that a service could not renew

STS_REPLY = """<{0}Response><{0}Result><Credentials>
<AccessKeyId>assumed</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>
<Expiration>2999-01-01T00:00:00Z</Expiration>
</Credentials></{0}Result></{0}Response>"""
ROLE = "arn:aws:iam::123456789012:role/backups"
EXPORTED = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "s", "AWS_SESSION_TOKEN": "t"}


class TokenService(Bucket):
    def do_POST(self):
        request = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self._answer(200, STS_REPLY.format(*request["Action"]).encode())


@pytest.fixture
def sts(monkeypatch):
    with serving({}, bucket=TokenService) as port:
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("AWS_REGION", "eu-west-1")
        yield


def process_profile(tmp_path, **more):
    reply = {"Version": 1, "AccessKeyId": "id", "SecretAccessKey": "s", **more}
    (tmp_path / "reply").write_text(json.dumps(reply))
    return f"credential_process = cat {tmp_path / 'reply'}"


@pytest.mark.processes
@pytest.mark.usefixtures("sts")
@pytest.mark.parametrize("source", ["assumed role", "process", "saved token", "exported token"])
def test_no_service_is_installed_with_credentials_that_expire(source, tmp_path, monkeypatch):
    profiles = {
        "assumed role": f"role_arn = {ROLE}\nsource_profile = own\n[profile own]\n{KEYS.format('own')}",
        "process": process_profile(tmp_path, Expiration="2999-01-01T00:00:00Z"),
        "saved token": f"{KEYS.format('own')}aws_session_token = t",
    }
    (tmp_path / ".aws/config").write_text(f"[default]\n{profiles.get(source, '')}")
    if source == "exported token":
        for name, value in EXPORTED.items():
            monkeypatch.setenv(name, value)
    change = mock.Mock()
    monkeypatch.setattr(systemd, "ETC", tmp_path)
    monkeypatch.setattr(systemd.Service, "check", lambda *_: None)
    monkeypatch.setattr(systemd.Service, "install", change)
    with pytest.raises(Failed, match=r"not installed or changed.*expire.*permanent keys"):
        install_archiver("s3://bucket/place", STORE, "", None, [], {}, check=change)
    assert not change.called


@pytest.mark.processes
def test_a_service_gets_the_permanent_keys_of_a_process(tmp_path):
    (tmp_path / ".aws/config").write_text(f"[default]\n{process_profile(tmp_path)}")
    assert _s3_environment(None, STORE, "")["AWS_ACCESS_KEY_ID"] == "id"


def test_temporary_keys_replace_only_temporary_ones(tmp_path, monkeypatch, capsys):
    for name, value in EXPORTED.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(systemd, "ETC", tmp_path)
    service = systemd.Service("archive")
    service.environment_file.write_text('AWS_ACCESS_KEY_ID="permanent"\n')
    with pytest.raises(Failed, match="expire"):
        _s3_environment(service, STORE, "")
    service.environment_file.write_text('AWS_ACCESS_KEY_ID="old"\nAWS_SESSION_TOKEN="old"\n')
    assert EXPORTED.items() <= _s3_environment(service, STORE, "").items()
    assert "credentials expire" in capsys.readouterr().err


@pytest.fixture
def web_identity(tmp_path, monkeypatch):
    (tmp_path / "token").write_text("a token")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_ROLE_ARN", ROLE)


@pytest.mark.usefixtures("sts", "web_identity")
def test_a_service_renews_a_web_identity_by_itself():
    assert key_of(opened()) == "assumed"
    environment = _s3_environment(None, STORE, "")
    assert "AWS_WEB_IDENTITY_TOKEN_FILE" in environment and "AWS_ACCESS_KEY_ID" not in environment


@pytest.mark.usefixtures("web_identity")
def test_the_token_of_a_web_identity_does_not_go_to_the_s3_server(monkeypatch):
    def name_destination(_, request):  # This replaces botocore's transport, so nothing is sent.
        raise ValueError(request.url)

    monkeypatch.setattr(URLLib3Session, "send", name_destination)
    monkeypatch.setenv("AWS_ENDPOINT_URL", STORE)
    with pytest.raises(BackupError, match=r"https://sts\.[\w.-]*amazonaws\.com"):
        opened()
