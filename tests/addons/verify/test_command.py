"""The command `shardkv verify` on real processes: exit statuses, signals, TLS and limited users."""

import json
import os
import re
import signal
import subprocess
from contextlib import contextmanager

import pytest
from click.testing import CliRunner

from bench.live import SHARDKV, LiveCluster, attempt
from shardkv.client import ShardClerk
from shardkv_addons.verify.run import Verification
from shardkv_ops.cli.main import main
from tests.helpers.refusals import assert_refused
from tests.helpers.waiting import until
from tests.ops.cli.json_fields import described

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def live():
    with LiveCluster(groups=2, replicas=1, controllers=1, shards=2) as cluster:
        yield cluster


@pytest.fixture
def clerk(live):
    with ShardClerk(live.controllers, timeout=60) as clerk:
        yield clerk
        clerk.delete_range(None, None)


@contextmanager
def running(live, clerk, *options):
    """Start a long run, and wait until it has keys in both groups."""
    command = [*SHARDKV, "verify", "--seconds", "1h", *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=os.environ | live.environment, **pipes) as process:
        try:
            until(lambda: clerk.count(end="O") > 15 and clerk.count(start="O") > 15)
            yield process
        finally:
            process.kill()


def test_other_keys_need_a_prefix_or_consent_and_stay_unchanged(live, clerk):
    clerk.put("user/1", "Ada")
    assert_refused(attempt(live, "verify"), 2, "other keys, such as 'user/1'")
    for option in "--yes", "--prefix=user/":
        result = attempt(live, "verify", "--seconds", "0.5", option)
        assert result.returncode == 0 and "PASSED" in result.stdout, result
        assert list(clerk.scan()) == [(b"user/1", b"Ada")]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_load_and_the_verdict_is_one_document(live, clerk, number):
    with running(live, clerk, "-o", "json") as process:
        process.send_signal(number)
        output, progress = process.communicate()
    document = json.loads(output)
    assert (process.returncode, document["verdict"], clerk.count()) == (0, "passed", 0)
    assert set(document) == described("verify")[1] and f"--clean {document['name']}" in progress


def test_a_violation_exits_with_1(live, clerk):
    with running(live, clerk, "-o", "json") as process:
        clerk.delete_range(None, None)
        process.terminate()
        document = json.loads(process.communicate()[0])
    assert (process.returncode, document["verdict"], document["ok"]) == (1, "violated", False)
    assert "lost write" in {violation["kind"] for violation in document["violations"]}


def test_a_closed_output_prevents_the_verdict_but_not_the_cleaning(live, clerk):
    with running(live, clerk) as process:
        process.stdout.close()
        assert process.wait() == 3 and clerk.count() == 0
        assert "ended early, because it could not write its output" in process.stderr.read()


@pytest.mark.parametrize("options", [[], ["-o", "json"]])
def test_the_exit_status_shows_the_verdict_although_ctrl_c_has_ended_the_reader(live, clerk, options):
    with running(live, clerk, *options) as process:
        process.send_signal(signal.SIGINT)
        process.stdout.close()
        process.stderr.close()
        assert process.wait() == 0


@pytest.mark.parametrize("options", [[], ["-o", "json"]])
def test_there_is_no_verdict_if_both_outputs_are_closed(live, clerk, options):
    reading, writing = os.pipe()
    os.close(reading)
    environment = os.environ | live.environment | {"PYTHONUNBUFFERED": ""}
    with open(writing, "wb") as pipe:
        command = [*SHARDKV, "verify", *options]
        assert subprocess.run(command, env=environment, stdout=pipe, stderr=pipe, check=False).returncode == 3


def test_clean_names_a_malformed_name_and_a_run_without_keys(live):
    def clean(name):
        return CliRunner().invoke(main, ["verify", "--clean", name], env=live.environment)

    assert_refused(clean(".*"), 2, "give the eight digits")
    result = clean("0123abcd")
    assert result.exit_code == 0 and "deleted 0 keys" in result.stdout and "has no keys left" in result.stderr


def test_a_run_that_ends_early_at_a_full_output_has_no_verdict(live, clerk):
    command = [*SHARDKV, "verify", "--seconds", "1h"]
    environment = os.environ | live.environment
    with open("/dev/full", "wb") as full:
        result = subprocess.run(command, env=environment, stdout=full, stderr=subprocess.PIPE, check=False)
    assert result.returncode == 3 and b"could not write its output" in result.stderr
    assert clerk.count() == 0


def test_a_bug_of_the_command_is_no_violation(live, monkeypatch):
    monkeypatch.setattr(Verification, "run", lambda *_: 1 / 0)
    result = CliRunner().invoke(main, ["verify", "--yes"], env=live.environment)
    assert result.exit_code == 3 and "no verdict: unexpected error: ZeroDivisionError" in result.output


def test_a_second_ctrl_c_gives_up_and_clean_deletes_what_is_left(live, clerk):
    group = live.cluster().processes[-1].pid
    with running(live, clerk, "--timeout", "1h") as process:
        clerk.put("user/1", "Ada")
        os.kill(group, signal.SIGSTOP)
        try:
            until(lambda: process.send_signal(signal.SIGINT) or process.poll() is not None, poll_seconds=0.1)
        finally:
            os.kill(group, signal.SIGCONT)
        output, errors = process.communicate()
    assert process.returncode == 3 and "NO VERDICT" in output and "were interrupted" in errors
    name = re.search(r"keys of this run may be left: `shardkv verify --clean (\w+)`", errors)[1]
    assert live.json("verify", "--clean", name)["deleted"] > 15
    assert_refused(attempt(live, "verify", "--clean", "user"), 2, "eight digits")


def test_a_limited_user_works_below_its_prefix_and_gets_no_verdict_elsewhere():
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live:
        secret = {"SHARDKV_SECRET_FILE": str(live.secret_file)}
        add = ("admin", "user", "add")
        attempt(live, *add, "root", "--role", "admin", **secret)
        token = attempt(live, *add, "app", "--role", "read-write", "--prefix", "app/", **secret).stdout
        assert attempt(live, "admin", "access", "enable", **secret).returncode == 0
        login = {"SHARDKV_USER": "app", "SHARDKV_TOKEN": token, "SHARDKV_SECRET_FILE": ""}
        assert attempt(live, "verify", "--seconds", "1", "--prefix", "app/", **login).returncode == 0
        assert_refused(attempt(live, "verify", **login), 3, "give --prefix")
        elsewhere = attempt(live, "verify", "--seconds", "1h", "--prefix", "other/", "-o", "json", **login)
        assert elsewhere.returncode == 3 and "may not use that key" in elsewhere.stderr
        assert json.loads(elsewhere.stdout)["error"]["kind"] == "NoVerdict"
        assert attempt(live, "verify", SHARDKV_SECRET_FILE="").returncode == 3
        assert_refused(attempt(live, "verify", "--clean", "0123abcd", **login), 3, "others may be left")
