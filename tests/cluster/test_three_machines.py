"""Follows docs/operations/by-hand.md on four hosts in network namespaces, including its recoveries."""

import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.check.shell_blocks import shell_blocks
from tests.check.sources import ROOT
from tests.cluster.hosts import Hosts, ip, pytestmark  # noqa: F401 (the same conditions)
from tests.harness import nursery
from tests.helpers.waiting import until

SERVERS, ADMIN = (0, 1, 2), 3
RUN_NURSERY, RUN_SHARDKV = nursery.machine_scripts()
# Replacements for what a real machine has and a test lacks. `systemctl` runs the units' commands, and returns
# once they listen. The page's next command must not pay for their startup, which is slow on a busy machine.
MACHINE = r"""
set -eu
shardkv() { @shardkv "$@"; }
useradd() { :; }
python3() { :; }
pip() { :; }
install() { command install $(printf '%s\n' "$@" | sed '/^-o$/d;/^shardkv$/d'); }
start_unit() {
  sed -i '\,@root,!s,"/,"@root/,' /etc/shardkv/*.toml
  unit=$1; instance=${unit#*@}; file=/etc/systemd/system/${unit%%@*}$(case $unit in *@*) echo @;; esac).service
  line=$(sed -n 's/^ExecStart=//p' "$file" | sed "s/%i/$instance/g; s, /etc, @root/etc,")
  eval "set -- $line"
  shift
  : > /var/lib/shardkv/$unit.log
  NURSERY_PID_FILE=/var/lib/shardkv/$unit.pid @shardkv "$@" >> /var/lib/shardkv/$unit.log 2>&1 < /dev/null
}
await_unit() {
  until grep -q "listening on" /var/lib/shardkv/$1.log; do
    kill -0 $(cat /var/lib/shardkv/$1.pid) || { cat /var/lib/shardkv/$1.log; return 1; }
    sleep 0.1
  done
}
stop_unit() {
  pid=$(cat /var/lib/shardkv/$1.pid)
  rm /var/lib/shardkv/$1.pid
  kill $pid || return 0
  while [ -e /proc/$pid ]; do sleep 0.05; done
}
systemctl() {
  case $1 in
    enable) shift 2; for each in "$@"; do start_unit $each; done; for each in "$@"; do await_unit $each; done;;
    start) start_unit $2; await_unit $2;;
    stop) stop_unit $2;;
  esac
}
"""


class Machines:
    """Runs blocks of the pages. Each host has its own checkout, /etc and /var/lib."""

    def __init__(self, hosts, directory):
        self._hosts = hosts
        self._roots = [directory / f"host-{host}" for host in (*SERVERS, ADMIN)]
        for root in self._roots:
            for name in ("etc/systemd/system", "var/lib/shardkv", "checkout"):
                (root / name).mkdir(parents=True)
            (root / "checkout/deploy").symlink_to(ROOT / "deploy")
        self._shardkv = directory / "shardkv"
        self._shardkv.write_text(f"#!/bin/bash\n{RUN_SHARDKV}\n")
        self._shardkv.chmod(0o700)
        self._nurseries = [
            subprocess.Popen(**self._shell(host, RUN_NURSERY), stdin=subprocess.PIPE)
            for host in (*SERVERS, ADMIN)
        ]
        until(lambda: all((root / ".nursery").exists() for root in self._roots))

    def _shell(self, host, script):
        """The arguments for `subprocess` that run a script on a host."""
        root = self._roots[host]
        command = self._hosts.on(host, "bash", "-c", script)
        return {"args": command, "cwd": root / "checkout", "env": os.environ | {"HOME": str(root)}}

    def copy_certificates(self, host):
        """Copy only the files that step 1 names."""
        target = self._roots[host] / "checkout/pki"
        target.mkdir(exist_ok=True)
        for pattern in ("ca.pem", f"controller-{host + 1}.*", f"group-1-{host + 1}.*"):
            for file in (self._roots[ADMIN] / "checkout/pki").glob(pattern):
                shutil.copy(file, target)

    def type(self, host, text):
        root = self._roots[host]
        places = {
            "@shardkv": str(self._shardkv),
            "@root": str(root),
            "/opt/shardkv/bin/": "",
            "/etc/": f"{root}/etc/",
            "/var/": f"{root}/var/",
        }
        script = re.sub("|".join(places), lambda found: places[found[0]], MACHINE + text)
        done = subprocess.run(
            **self._shell(host, script), capture_output=True, text=True, timeout=150, check=False
        )
        assert done.returncode == 0, f"{text}\n{done.stdout}{done.stderr}"
        return done.stdout

    def lose_disk(self, host, unit, directory):
        self.type(host, f"systemctl stop {unit}; rm -r /var/lib/shardkv/{directory}")

    def stop(self):
        with ThreadPoolExecutor() as pool:
            stops = [
                pool.submit(self.type, host, f"systemctl stop {file.stem}")
                for host in SERVERS
                for file in (self._roots[host] / "var/lib/shardkv").glob("*.pid")
            ]
        for stop in stops:
            stop.result()

    def close(self):
        try:
            self.stop()
        finally:
            for each in self._nurseries:
                each.communicate()


def blocks(page, heading):
    return [block.text for block in shell_blocks(page) if re.match(heading, block.heading)]


@pytest.mark.processes
def test_the_pages_lead_to_a_cluster_with_tls_users_and_backups_and_through_three_recoveries(tmp_path):
    certificates, processes, users = blocks("docs/operations/by-hand.md", r"\d\. ")
    (backups,) = blocks("docs/addons/backups.md", "Schedule backups")
    empty_disk, accept_disk = blocks("docs/operations/by-hand.md", "A disk is lost")
    (recover,) = blocks("docs/operations/by-hand.md", "A majority is lost")
    (rebuild_map,) = blocks("docs/operations/by-hand.md", "All controllers lost")
    exports = "".join(line + "\n" for line in users.splitlines() if line.startswith("export"))
    with Hosts(4, "10.0.0") as hosts:
        machines = Machines(hosts, tmp_path)

        def admin(text):
            return machines.type(ADMIN, exports + text)

        def greeting():
            return admin("shardkv get app/greeting --tls-cert pki/app.pem --tls-key pki/app.key").strip()

        try:
            machines.type(ADMIN, certificates)
            for host in SERVERS:
                machines.copy_certificates(host)
                machines.type(host, processes.replace("N=1", f"N={host + 1}"))
            status = machines.type(ADMIN, users)
            assert status.count("follower") == 4 and status.count("leader") == 2 and "\n!" not in status, status
            assert "of 1 group" in admin(f"shardkv backup key backup.key\n{backups}")
            admin("! shardkv get app/greeting --tls-cert pki/group-1-1.pem --tls-key pki/group-1-1.key")

            machines.type(2, empty_disk)
            admin(accept_disk)
            assert admin("shardkv admin check 1").count("agrees") == 3

            for host in SERVERS:
                machines.lose_disk(host, "shardkv-controller", "controller")
            for host in SERVERS:
                machines.type(host, "systemctl start shardkv-controller")
            admin(rebuild_map)
            assert greeting() == "hello"

            for host in (1, 2):
                machines.lose_disk(host, "shardkv-group@1", "group-1")
            machines.type(0, recover)
            assert greeting() == "hello"
        finally:
            machines.close()


def test_all_processes_restart_in_another_network_with_new_certificates_and_options(tmp_path):
    certificates, processes, users = blocks("docs/operations/by-hand.md", r"\d\. ")
    exports = "".join(line + "\n" for line in users.splitlines() if line.startswith("export"))
    with Hosts(4, "10.0.0") as hosts:
        machines = Machines(hosts, tmp_path)

        def install(network):
            """Follow steps 1 and 2 with the addresses of this network."""
            machines.type(ADMIN, certificates.replace("10.0.0", network))
            steps = processes.replace('sed "s/^id', f'sed "s/10.0.0/{network}/g; s/^id')
            for host in SERVERS:
                machines.copy_certificates(host)
                machines.type(host, steps.replace("N=1", f"N={host + 1}"))

        def admin(text):
            return machines.type(ADMIN, exports.replace("10.0.0", "10.1.0") + text)

        def status():
            return admin("shardkv status || true")

        def is_healthy():
            shown = status()
            return shown.count("follower") == 4 and "\n!" not in shown and "10.0.0." not in shown

        try:
            install("10.0.0")
            machines.type(ADMIN, users)
            machines.stop()
            for host, name in enumerate(hosts.names, 1):
                ip("-n", name, "address", "flush", "dev", "eth0")
                ip("-n", name, "address", "add", f"10.1.0.{host}/24", "dev", "eth0")
            for role, config in (("controller", "controller"), ("group", "group-1")):
                error = machines.type(0, f"! shardkv serve {role} --config /etc/shardkv/{config}.toml 2>&1")
                assert "cannot listen on 10.0.0.1" in error and "All addresses have changed" in error

            install("10.1.0")
            until(is_healthy, describe=status)
            assert admin("shardkv get app/greeting --tls-cert pki/app.pem --tls-key pki/app.key") == "hello"
        finally:
            machines.close()


def test_the_page_has_the_blocks_that_are_typed():
    assert len(blocks("docs/operations/by-hand.md", r"\d\. ")) == 3
