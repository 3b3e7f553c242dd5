"""The manual's timer installs renewed certificates on a real node. The test runs its service's commands."""

import json
import re
import shutil
import subprocess
from contextlib import closing

import pytest

from tests.cluster.hosts import Hosts
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.helpers.waiting import until
from tests.ops.node.machines import WHEEL, Machines
from tests.ops.node.manual import blocks
from tests.wire.own_ca import SERVER, new_ca, new_leaf, write_files

pytestmark = needs_namespaces

HEADING = "Automate the renewal"
CA = new_ca("ours", new_ca("company"))


def script_of(unit):
    """A script that does what starting the service does. A failed condition skips it, without an error."""
    settings = dict(re.findall(r"(?m)^(\w+)=(.*)$", unit.read_text().replace("\\\n", " ")))
    command = settings["ExecStart"].removeprefix("/usr/local/bin/")
    return f"cd /\n{settings['ExecCondition']} || exit 0\n{command}"


def test_the_timer_installs_only_good_files_and_neither_restarts_nor_starts_the_node(tmp_path):
    def issue(**options):
        return write_files(home / "etc/shardkv-issued", [new_leaf(CA, hosts=["10.0.0.1"], **options)], [CA])

    def has_reloaded():
        lines = map(json.loads, (home / "data/audit.log").read_text().split("\n")[:-1])
        return any(line["kind"] == "certificate" and line["allowed"] for line in lines)

    with Hosts(6, "10.0.0") as hosts, closing(Machines(hosts, tmp_path)) as machines:
        home = machines.homes[0]
        installed = home / "etc/shardkv/node/node.pem"
        first = issue().cert.read_bytes()
        machines.type(0, f"touch {WHEEL}; cp /etc/shardkv-issued/* .\n" + blocks(r"2\. ")[0])
        until(lambda: "uses the ports" in (home / "node.log").read_text())
        services = machines.services()
        machines.type(0, *blocks(HEADING, "security"))
        renew = script_of(home / "etc/systemd/system/shardkv-renew.service")

        issue(usages=[SERVER])
        assert "does not allow clientAuth" in machines.type(0, f"! (\n{renew}\n)")
        assert installed.read_bytes() == first

        edited = [home / "etc/shardkv/node.toml", home / "etc/systemd/system/shardkv-node.service"]
        for file in edited:
            file.write_text(file.read_text() + "# An edit\n")
        second = issue().cert.read_bytes()
        machines.type(0, renew)
        assert all(file.read_text().endswith("# An edit\n") for file in edited)
        assert installed.read_bytes() == second
        until(has_reloaded)
        assert machines.services() == services

        machines.kill(0)
        issue()
        machines.type(0, renew)
        assert machines.services() == [] and installed.read_bytes() == second


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="it needs systemd-analyze")
def test_systemd_accepts_the_units(tmp_path):
    (block,) = blocks(HEADING, "security")
    units = dict(re.findall(r"(?s)cat > /etc/systemd/system/(\S+) <<'END'\n(.*?)END\n", block))
    assert list(units) == ["shardkv-renew.service", "shardkv-renew.timer"]
    for name, text in units.items():
        (tmp_path / name).write_text(text.replace("/usr/local/bin/shardkv", "/bin/true"))
    done = subprocess.run(["systemd-analyze", "verify", *tmp_path.iterdir()], capture_output=True, text=True)
    assert done.returncode == 0 and "shardkv-renew" not in done.stderr, done.stderr
