"""`shardkv undo` against real processes, as a user who may write only the prefix."""

import json
import re
from datetime import UTC, datetime
from math import inf
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv import Login, ShardClerk
from shardkv.client.undo import plan
from shardkv.testing import ThrowawayCluster
from shardkv_ops.cli.main import main
from tests.helpers.timing import next_millisecond
from tests.ops.cli.commands import forget

pytestmark = pytest.mark.processes


def test_the_command_previews_writes_and_can_be_repeated():
    def run(line, user=None):
        forget()
        login = {"SHARDKV_USER": user, "SHARDKV_TOKEN": tokens[user]} if user else {}
        return CliRunner().invoke(main, line.split(), env={**cluster.environment, **login})

    with ThrowawayCluster() as cluster:
        run("admin retain app/")
        roles = {"root": "admin", "app": "read-write --prefix app/", "reader": "read-only"}
        tokens = {
            name: json.loads(run(f"admin user add {name} --role {role} -o json").stdout)["token"]
            for name, role in roles.items()
        }
        cluster.run("admin", "access", "enable")
        with ShardClerk(cluster.controllers, login=Login("app", tokens["app"])) as clerk:
            clerk.put(b"app/\xff", "good")
            since = next_millisecond()
            clerk.put(b"app/\xff", "bad")
            clerk.put("app/new", "bad")
            mistake = next(clerk.history("app/", since=since)).time.isoformat()

            refused = run("undo app/ --since 1h --yes", "app")
            assert refused.exit_code == 1 and "nothing was written" in refused.stderr
            partial = run("undo app/* --since 1h --partial", "app")
            assert partial.exit_code == 0 and "incomplete" in partial.stderr and "a star" in partial.stderr
            assert "to write, repeat" not in partial.stdout
            future = run("undo app/ --since 2200-01-01T00:00Z --yes", "app")
            assert future.exit_code == 2 and "in the future" in future.stderr
            assert "PermissionDenied" in run(f"undo app/ --since {mistake} --yes", "reader").stderr
            with mock.patch.object(plan, "_SCHEMA", ("PRAGMA max_page_count = 1", *plan._SCHEMA)):
                full = run(f"undo app/ --since {mistake} --yes", "app")
            assert full.exit_code == 1 and "TMPDIR" in full.stderr and "bug" not in full.stderr
            preview = run(f"undo app/ --since {mistake}", "app").stdout
            assert preview.startswith("to delete\tapp/new\nto restore\tapp/\\xff\n1 key to restore, 1 key to")
            assert clerk.get(b"app/\xff") == b"bad"

            period = re.search(r"--since \S+ --until \S+", preview)[0]
            next_millisecond()
            clerk.put("app/new", "wanted")
            for options in ("", "--yes", "--strict --yes", "--strict --partial --yes"):
                strict = run(f"undo app/ {period} {options}", "app")
                assert (
                    strict.exit_code == 1 and "nothing was written, because 1 key ('app/new')" in strict.stderr
                )
            done = run(f"undo app/ {period} --partial --yes -o json", "app")
            assert json.loads(done.stdout)["warnings"][0] in done.stderr
            assert json.loads(done.stdout)["keys"]["restored"] == [{"base64": "YXBwL/8="}]
            assert period in done.stderr
            assert run(f"undo app/ {period} --partial --yes", "app").stdout.splitlines() == [
                f"to repeat this run and spare later writes, give {period}",
                "skipped (written later)\tapp/new",
                "1 key already as before, 1 key skipped (written later)",
            ]
            assert dict(clerk.scan(prefix="app/")) == {b"app/new": b"wanted", b"app/\xff": b"good"}

            # The command prints its period between the check and the first write.
            repeated = f"undo app/ --since {mistake} --yes"
            overtake = mock.Mock(side_effect=lambda *_, **__: clerk.put("app/new", "x"))
            with mock.patch("shardkv_ops.cli.data.undo.print_line", overtake):
                overtaken = run(repeated, "app")
            assert overtaken.exit_code == 1 and "has stopped after 0 keys" in overtaken.stderr
            assert run(repeated, "app").exit_code == 0 and clerk.get("app/new") is None

            since = datetime.fromtimestamp(next_millisecond(), UTC).isoformat()
            clerk.expire(b"app/\xff", 600)
            assert run(f"undo app/ --since {since} --yes", "app").exit_code == 0
            assert clerk.ttl(b"app/\xff") == inf

        with ShardClerk(cluster.controllers, login=Login("root", tokens["root"])) as clerk:
            since = datetime.fromtimestamp(next_millisecond(), UTC).isoformat()
            clerk.atomic().put("app/order", "1").put("secret/stock", "0").commit()
            for user in ("root", "app"):
                divided = run(f"undo app/ --since {since} --yes", user)
                assert divided.exit_code == 1 and "'app/order'" in divided.stderr
                assert ("secret/stock" in divided.stderr) == (user == "root")
