"""A cluster of real nodes for failure drills, installed as the manual says, and watched by Prometheus.

Each machine has its own network, mount and PID namespaces. So it has its own address, /etc and disk at
/var/lib/shardkv, printed advice runs on it verbatim, and its processes and mounts end with the test.
"""

import ctypes
import json
import os
import re
import shutil
import ssl
import subprocess
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import pytest
import yaml

from tests.check.sources import ROOT
from tests.cluster.hosts import Hosts
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.harness import nursery
from tests.helpers.waiting import until

pytestmark = [
    pytest.mark.processes,
    needs_namespaces[-1],
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs prometheus"),
]

ADMIN = -1
DATA = "/var/lib/shardkv"
MOUNT_DISK = f"mount -t tmpfs -o size=256m,mode=700 disk {DATA}"
SPEEDUP = 60  # An alert's `for` is this many times shorter than the shipped one.
RUN_NURSERY, RUN_SHARDKV = nursery.machine_scripts()
# These programs replace what a real machine has and a test lacks. The service runs as root.
PROGRAMS = {
    "shardkv": RUN_SHARDKV,
    "pipx": 'wheel=${*: -1}; ls "${wheel%[*}" > installed',
    "scp": 'to=${*: -1}; to=${to#*@}; cp "${@:1:$#-1}" "$HOME/../${to/://}"',
    "sudo": '[ "$1" != -u ] || shift 2; exec "$@"',
    "runuser": 'shift 2; [ "$1" != -- ] || shift; exec "$@"',
    "systemctl": """
        cd; unit=/etc/systemd/system/${*: -1}; unit=${unit%.service}.service
        [ "$1" = daemon-reload ] || [ -f "$unit" ] || { echo "Unit ${*: -1} not found." >&2; exit 5; }
        is_active() { [ -f node.pid ] && [ -e "/proc/$(<node.pid)" ]; }
        stop() { ! is_active || kill "-$1" "$(<node.pid)"; while is_active; do sleep 0.05; done; }
        start() {
            ! is_active || return 0
            touch node.log; before=$(grep -c "uses the ports" node.log)
            arguments=$(sed -n 's/^ExecStart=.* -m shardkv //p' "$unit")
            (cd /; INVOCATION_ID=1 NURSERY_PID_FILE=~/node.pid shardkv $arguments) &>> node.log < /dev/null
            while [ "$(grep -c "uses the ports" node.log)" = "$before" ]; do
                is_active || { tail -n 3 node.log >&2; exit 1; }
                sleep 0.2
            done
        }
        case "$1 $2" in
            "start "* | "enable --now") start ;;
            "stop "* | "disable --now") stop TERM ;;
            "restart "*) stop TERM; start ;;
            "kill --signal=KILL") stop KILL ;;
            "is-active "* | "status "*) is_active ;;
            "daemon-reload " | "enable "* | "disable "*) ;;
            *) echo "The drill's systemctl lacks $*." >&2; exit 1 ;;
        esac
    """,
}


class Drill:
    """`nodes` founded nodes with `slots` each, and `spares` machines for `add`. Machines count from 0."""

    def __init__(self, directory, nodes=3, spares=1, replace_after=10, slots=1):
        self.slots = slots
        self._directory, self._nodes, self._replace_after = directory, nodes, replace_after
        self._hosts = Hosts(nodes + spares + 1, "10.0.0")
        self.addresses = self._hosts.addresses[:ADMIN]
        self.homes = [directory / address for address in self._hosts.addresses]
        self.join = ",".join(f"{address}:7400" for address in self.addresses[:3])
        # The admin's shell has these variables, as in step 3 of the guide.
        self.variables = {
            "SHARDKV_CONTROLLERS": self.join,
            "SHARDKV_TLS_CERT": "pki/root.pem",
            "SHARDKV_TLS_KEY": "pki/root.key",
            "SHARDKV_TLS_CA": "pki/ca.pem",
        }
        self.token = ""
        self._inits, self._dead = [], set()

    def __enter__(self):
        with ExitStack() as self._stack:
            self._stack.enter_context(self._hosts)
            (self._directory / "bin").mkdir()
            for name, script in PROGRAMS.items():
                (self._directory / "bin" / name).write_text(f"#!/bin/bash\n{script}\n")
                (self._directory / "bin" / name).chmod(0o700)
            self._inits = [self._boot(host) for host in range(len(self.homes))]
            self._browser = self._stack.enter_context(ThreadPoolExecutor(1, initializer=self._enter_network))
            for host in range(len(self.homes)):
                self.run(host, f"sleep infinity 2> /dev/null | ({RUN_NURSERY}) &> nursery.log &")
            until(lambda: all((home / ".nursery").exists() for home in self.homes))
            self._found()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *error):
        self._stack.close()

    def _boot(self, host):
        """Create a machine's namespaces. They last until the input of their first process is closed."""
        home = self.homes[host]
        (home / "etc/systemd/system").mkdir(parents=True)
        # The service's user must reach Python, which may be in a directory that only root can enter.
        (home / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\nshardkv:x:0:0::/:/bin/false\n")
        (home / "etc/hosts").write_text("127.0.0.1 localhost\n")
        with suppress(FileNotFoundError):
            shutil.copy("/etc/ld.so.cache", home / "etc")
        script = f"mount --bind etc /etc; mount -t tmpfs lib /var/lib; mkdir {DATA}; {MOUNT_DISK}; echo; read"
        command = self._hosts.on(host, "unshare", "--pid", "--fork", "--mount-proc", "bash", "-ec", script)
        self._stack.callback(lambda: [print(log, log.read_text(), sep="\n") for log in home.glob("node.log")])
        init = self._stack.enter_context(
            subprocess.Popen(command, cwd=home, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        assert init.stdout.readline(), "cannot create the namespaces"
        return init

    def _enter_network(self):
        """Move the calling thread to the network of the admin's machine."""
        with open(f"/proc/{self._inits[ADMIN].pid}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0

    def _found(self):
        nodes = ",".join(self.addresses)
        self.run(ADMIN, f"shardkv certs pki --node {nodes}; shardkv certs pki --client --name root")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: self.add(host, f"--slots {self.slots}"), range(self._nodes)))
        login = "--tls-cert pki/10.0.0.1/node.pem --tls-key pki/10.0.0.1/node.key"
        shown = self.run(
            ADMIN, f"shardkv init --admin root --replace-after {self._replace_after} {login} -o json"
        )
        self.token = json.loads(shown.stdout)["token"]
        self._start_prometheus()

    def _start_prometheus(self):
        """Only the intervals differ from the shipped files."""
        config = yaml.safe_load((ROOT / "deploy/prometheus-nodes.yml").read_text())
        config["global"] = {"evaluation_interval": "1s"}
        for job in config["scrape_configs"]:
            job["scrape_interval"] = "2s"
            for source in job["http_sd_configs"]:
                source["refresh_interval"] = "3s"
        rules = re.sub(
            r"(?m)^( +for: )(\d+)([smh])$",
            lambda m: f"{m[1]}{int(m[2]) * 60 ** 'smh'.index(m[3]) * 1000 // SPEEDUP}ms",
            (ROOT / "deploy/alerts.yml").read_text(),
        )
        (self.homes[ADMIN] / "prometheus.yml").write_text(yaml.safe_dump(config))
        (self.homes[ADMIN] / "alerts.yml").write_text(rules)
        options = f"--config.file=prometheus.yml --storage.tsdb.path={DATA} --web.listen-address=127.0.0.1:9090"
        self.run(ADMIN, f"prometheus {options} &> prometheus.log &")

        def is_scraping():
            with suppress(OSError):
                return self.query("up == 1")

        until(is_scraping, seconds=90, describe=(self.homes[ADMIN] / "prometheus.log").read_text)

    # ---- Machines

    def run(self, host, script, check=True, timeout=150):
        """Run a shell script as root in a machine's home directory. This powers on a killed machine, but does
        not start its node. Returns the CompletedProcess.
        """
        if host in self._dead:
            self._dead.remove(host)
            self._hosts.plug_in(host)
        variables = {"PATH": f"{self._directory / 'bin'}:{os.environ['PATH']}", "HOME": str(self.homes[host])}
        variables |= {name: value for name, value in os.environ.items() if name.startswith("PYTHON")}
        spaces = f"/proc/{self._inits[host].pid}/ns"
        enter = ["nsenter", f"--net={spaces}/net", f"--mount={spaces}/mnt", f"--pid={spaces}/pid_for_children"]
        done = subprocess.run(
            [*enter, "bash", "--norc", "-ec", f"cd\n{script}"],
            env=variables | (self.variables if host == ADMIN else {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
        )
        assert not (check and done.returncode), f"{script}\n{done.stdout}{done.stderr}"
        return done

    def host_of(self, address):
        """The number of the machine with this host or HOST:PORT."""
        return self.addresses.index(address.split(":")[0])

    def disk(self, host):
        """The path at which the test sees a machine's /var/lib/shardkv."""
        return Path(f"/proc/{self._inits[host].pid}/root{DATA}")

    def add(self, host, options="--slots 1"):
        """Install and start a machine's node."""
        shutil.copytree(self.homes[ADMIN] / "pki" / self.addresses[host], self.homes[host], dirs_exist_ok=True)
        self.run(
            host,
            f"shardkv node --install --address {self.addresses[host]} --join {self.join} --data {DATA} --web "
            f"--tls-cert node.pem --tls-key node.key --tls-ca ca.pem --reserve-mb 32 {options}",
        )

    def kill(self, *hosts):
        """Cut the power: the processes die, and the machines drop all packets."""
        assert not self._dead.intersection(hosts), "`run` would power it on"
        for host in hosts:
            self._hosts.unplug(host)
        for host in hosts:
            self.run(host, "systemctl kill --signal=KILL shardkv-node")
            self._dead.add(host)

    def start(self, *hosts):
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: self.run(host, "systemctl start shardkv-node"), hosts))

    def wipe(self, *hosts):
        """Kill the machines, and give them empty disks. `start` brings them back."""
        self.kill(*hosts)
        for host in hosts:
            self.run(host, f"umount --lazy {DATA}; {MOUNT_DISK}")

    def delete_controllers(self):
        """Delete the directories of all controllers while the nodes run."""
        for host in range(len(self.addresses)):
            for directory in self.disk(host).glob("controller-*"):
                shutil.rmtree(directory.rename(directory.with_name("deleted")), ignore_errors=True)

    def fill(self, host):
        self.run(host, f"cat /dev/zero > {DATA}/filler || true")

    def free(self, host):
        (self.disk(host) / "filler").unlink()

    # ---- Observers

    def status(self, options=""):
        """The CompletedProcess of `shardkv status` on the admin's machine, whatever its exit status is."""
        return self.run(ADMIN, f"shardkv status {options}", check=False)

    def fetch(self, url, **headers):
        """The body of a page, as the admin's machine gets it. Raises OSError."""
        context = ssl.create_default_context(cafile=self.homes[ADMIN] / "pki/ca.pem")

        def get():
            opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
            try:
                with opener.open(Request(url, headers=headers), timeout=20) as reply:
                    body, status = reply.read(), reply.status
            except HTTPError as error:
                body, status = error.read(), error.code
                if b'"health"' not in body:
                    raise
            if url.endswith("/api/cluster"):  # A page reports an outage of the controllers with both.
                assert status == (503 if json.loads(body)["outage"] else 200)
            return body

        return self._browser.submit(get).result()

    def page(self):
        """The data of the first web page that has any, or None."""
        login = f"Basic {b64encode(f'root:{self.token}'.encode()).decode()}"
        for host, address in enumerate(self.addresses):
            if host not in self._dead:
                with suppress(OSError):
                    return json.loads(self.fetch(f"https://{address}:7402/api/cluster", Authorization=login))
        return None

    def query(self, expression):
        """The labels of each series that a PromQL expression returns."""
        reply = json.loads(self.fetch(f"http://127.0.0.1:9090/api/v1/query?query={quote(expression)}"))
        return [series["metric"] for series in reply["data"]["result"]]

    def alerts(self):
        """The labels of each alert that fires.

        ShardkvBackupOld is left out, because it fires until the first backup, which `status` does not judge.
        """
        return self.query('ALERTS{alertstate="firing", alertname!="ShardkvBackupOld"}')
