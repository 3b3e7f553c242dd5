"""The endpoint and the region for S3 are those that AWS's own tools would use.

The tests read the destination from a presigned URL, which is computed locally. The only request goes to a
loopback server, after its destination has been checked in that way.
"""

import asyncio
import os
from datetime import timedelta
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import obstore
import pytest

from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.stores.aws_config import ROLE_VARIABLES, find_credentials
from shardkv_addons.backup.stores.object_store import ObjectStore, open_object_store
from tests.addons.backup.object_servers import NAMES, serving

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


@pytest.fixture(autouse=True, params=["keys in the environment", "keys in the profile"])
def config(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".aws").mkdir()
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
    has_keys = "access_key_id" in store._inner.config or "AWS_ACCESS_KEY_ID" in os.environ
    assert has_keys, "without keys, signing would ask the metadata service"
    url = urlsplit(obstore.sign(store._inner, "GET", "x", timedelta(seconds=5)))
    return url.netloc, parse_qs(url.query)["X-Amz-Credential"][0].split("/")[2]


@pytest.mark.costly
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


@pytest.mark.parametrize("variable", ROLE_VARIABLES)
def test_a_profile_comes_before_the_role_of_a_container(variable: str, tmp_path: Path) -> None:
    """`find_credentials` makes no request, and these variables never reach the process's environment."""
    home = tmp_path / "home"
    (home / ".aws").mkdir(parents=True)

    def key_of(**more: str) -> str | None:
        return find_credentials({variable: "unused", **more}, home, home).get("access_key_id")

    assert key_of() is None
    (home / ".aws/config").write_text(
        "[default]\naws_access_key_id = plain\naws_secret_access_key = s\n"
        "[profile own]\naws_access_key_id = own\naws_secret_access_key = s\n"
        "[profile regional]\nregion = eu-west-1\n[profile assumed]\nrole_arn = arn\n"
    )
    assert (key_of(), key_of(AWS_PROFILE="own"), key_of(AWS_PROFILE="regional")) == ("plain", "own", None)
    assert key_of(AWS_PROFILE="own", AWS_ACCESS_KEY_ID="first") is None
    for profile, error in (("assumed", "no keys of its own"), ("absent", "there is no profile")):
        for name in ("AWS_PROFILE", "AWS_DEFAULT_PROFILE"):
            with pytest.raises(BackupError, match=error):
                key_of(**{name: profile})


def test_requests_are_signed_with_the_profile_although_a_container_has_a_role(config, monkeypatch) -> None:
    with serving({}) as port:
        mock = f"http://127.0.0.1:{port}"
        monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", mock)  # No fallback can then leave this machine.
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", mock)
        monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(config))
        monkeypatch.setenv("AWS_PROFILE", "own")
        config.write_text("[profile own]\naws_access_key_id = own\naws_secret_access_key = s\n")
        store = open_object_store("s3://bucket/place", mock, "")
        assert destination(store)[0] == f"127.0.0.1:{port}"
        assert "X-Amz-Credential=own" in obstore.sign(store._inner, "GET", "x", timedelta(seconds=5))
