"""A Connect client for Node, which npm's packages generate from the published kv.proto."""

import json
import os
import shutil
import subprocess
from importlib.resources import files
from pathlib import Path

import pytest

from bench.isolation import proxies_for_downloads
from scripts.protoc import run_protoc
from shardkv.testing import ThrowawayCluster
from tests.addons.http.clients import Client, http_proxy
from tests.helpers.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not (shutil.which("node") and shutil.which("npm")), reason="node is not installed"),
]

SOURCE = Path(__file__).with_name("connect_client")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A copy of the client's folder, with its packages and the generated code."""
    directory = tmp_path_factory.mktemp("connect")
    shutil.copytree(SOURCE, directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns("node_modules"))
    install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
    subprocess.run(install, cwd=directory, env=os.environ | proxies_for_downloads(), check=True, timeout=90)
    (directory / "kv.proto").write_bytes((files("shardkv") / "kv.proto").read_bytes())
    plugin = "--plugin=node_modules/.bin/protoc-gen-es"
    run_protoc("-I.", plugin, "--es_out=target=js:.", "kv.proto", directory=directory)
    return directory


@pytest.fixture(scope="module")
def app():
    """A user with rights for the prefix app/. Access control would break the shared cluster's other tests."""
    with ThrowawayCluster() as cluster, http_proxy(cluster) as (_, anonymous):
        cluster.run("admin", "user", "add", "root", "--role", "admin")
        token = cluster.run("admin", "user", "add", "app", "--role", "read-write", "--prefix", "app/").strip()
        cluster.run("admin", "access", "enable")
        client = Client(anonymous.port, f"app:{token}")
        until(lambda: anonymous("GET", "/v1/kv/k").status == 401 and client("GET", "/v1/kv/k").status == 403)
        yield client


@pytest.fixture(scope="module", params=["json", "proto"])
def results(request, project, app):
    """What client.js has received with one codec."""
    command = ["node", "client.js", f"http://127.0.0.1:{app.port}", request.param, app.login]
    return json.loads(
        subprocess.run(command, cwd=project, stdout=subprocess.PIPE, check=True, timeout=60).stdout
    )


def test_unary_calls_keep_bytes_and_large_numbers_exact(results):
    assert results["unary"] == {"value": "00fbff", "found": [True, False], "counter": str(2**53 + 1)}


def test_a_watch_streams_its_events(results):
    assert results["watch"] == ["reset", "first", "deleted"]


def test_an_error_has_its_code_and_reason(results):
    assert results["errors"] == {
        "notANumber": ["FailedPrecondition", "not-a-number"],
        "invalidWatchToken": ["FailedPrecondition", "refused"],
    }


def test_a_call_needs_a_login_with_the_permission(results):
    assert results["logins"] == {
        "none": ["Unauthenticated", "denied"],
        "wrong": ["Unauthenticated", "denied"],
        "noneInWatch": ["Unauthenticated", "denied"],
        "forbiddenKey": ["PermissionDenied", "denied"],
    }


def test_the_lock_file_names_no_registry():
    packages = json.loads((SOURCE / "package-lock.json").read_text())["packages"]
    assert not [name for name, package in packages.items() if "resolved" in package]
