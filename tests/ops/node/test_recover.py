"""`recover` beside a real node. tests/ops/cli/operate/test_recover.py has the refusals that need no process."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from shardkv.testing import SHARDKV
from shardkv_ops.local.ports import free_port_base
from tests.helpers.waiting import until
from tests.ops.node.command_line import assert_fails, run
from tests.ops.node.processes import PORTS

pytestmark = pytest.mark.processes

OWNER = os.geteuid() or 12345
# The capability lets that user read a Python that is installed in root's home, but write none of root's files.
AS_OWNER = f"""
    setpriv --reuid={OWNER} --regid={OWNER} --clear-groups
    --inh-caps=+dac_read_search --ambient-caps=+dac_read_search
""".split()
# This is `recover`, but it freezes once it has changed its first directory.
FREEZING_RECOVER = """
import os, signal
from shardkv_ops.admin.members import recovery
from shardkv_ops.cli.main import main
change = recovery._make_only_voter
async def change_and_freeze(*arguments):
    await change(*arguments)
    os.kill(os.getpid(), signal.SIGSTOP)
recovery._make_only_voter = change_and_freeze
main()
"""


class Nodes:
    """Three nodes on loopback, of which the first runs as OWNER."""

    def __init__(self, stack):
        self._stack, self._first = stack, free_port_base(3 * PORTS)
        self.top = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # OWNER cannot enter `tmp_path`.
        os.chown(self.top, OWNER, -1)
        self.addresses = [f"127.0.0.1:{self._first + n * PORTS}" for n in range(3)]
        self.processes = {}

    def start(self, n, stderr=None):
        options = f"--address 127.0.0.1 --port {self._first + n * PORTS} --slots 1 --no-metrics --data data-{n}"
        command = [*SHARDKV, "node", *options.split(), "--join", ",".join(self.addresses)]
        variables = os.environ | {"POD": f"pod-{n}", "NAMESPACE": "space"}
        prefix = AS_OWNER if n == 0 and os.geteuid() == 0 else []
        process = subprocess.Popen([*prefix, *command], cwd=self.top, env=variables, stderr=stderr)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self.processes[n] = process

    def replicas(self, n):
        """The process ids of a node's replicas."""
        return {child.pid for child in psutil.Process(self.processes[n].pid).children()}

    def kill(self, n):
        for pid in self.replicas(n):
            os.kill(pid, signal.SIGKILL)
        self.processes[n].kill()
        self.processes[n].wait()

    def run(self, line):
        return run(f"{line} --controllers {self.addresses[0]}")


def owners_of_files(top):
    owners = set()
    for parent, directories, files in os.walk(top):
        for name in directories + files:
            with suppress(FileNotFoundError):  # A replica that starts deletes and renames files.
                owners.add(Path(parent, name).lstat().st_uid)
    return owners


@pytest.mark.timeout(240)
def test_recover_works_beside_a_node_and_survives_interruptions(tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.wire.status.START_SECONDS", 0.0)
    with ExitStack() as stack:
        nodes = Nodes(stack)
        for n in range(3):
            nodes.start(n)
        assert nodes.run("init").exit_code == 0
        assert nodes.run("put key kept").exit_code == 0
        until(lambda: nodes.run(f"admin node can-stop {nodes.addresses[1]}").exit_code == 0)
        controller, group = sorted((nodes.top / "data-0").glob("*-*"))
        recover = f"recover {controller} {group} --writes-may-be-lost"

        before = nodes.replicas(0)
        assert_fails(recover, "accepts connections")
        for n in (1, 2):
            nodes.kill(n)
        assert_fails(f"{recover} {nodes.top}", "not the data directory of a replica")
        printed = f"`kubectl exec -n space pod-0 -- shardkv {recover}`"
        until(
            lambda: printed in nodes.run("status --timeout 1").stdout
        )  # A leader takes a moment to step down.
        assert nodes.replicas(0) == before, "a refusal stops no replica"

        frozen = stack.enter_context(
            subprocess.Popen([sys.executable, "-c", FREEZING_RECOVER, *recover.split()])
        )
        stack.callback(frozen.kill)
        until(lambda: psutil.Process(frozen.pid).status() == psutil.STATUS_STOPPED)
        until(lambda: not nodes.replicas(0))  # A replica unlocks its files before its process exits.
        assert_fails(recover, "in use by another command")
        until(lambda: f"has locked {group}" in nodes.run("status --timeout 1").stdout)
        nodes.kill(0)
        log = tmp_path / "node.log"
        nodes.start(0, stderr=stack.enter_context(log.open("w")))
        until(lambda: log.read_text().count("stays stopped") == 2, describe=log.read_text)
        assert not nodes.replicas(0), "the pause outlasts a restart of the node"
        frozen.kill()
        until(lambda: len(nodes.replicas(0)) == 2)
        assert owners_of_files(group.parent) == {OWNER}

        # A new interpreter shows whether anything is imported late, when only OWNER's files are readable.
        command = [sys.executable, "-c", "from shardkv_ops.cli.main import main; main()", *recover.split()]
        assert subprocess.check_output(command, text=True, timeout=60).count("is the only voter") == 2
        until(lambda: nodes.run("admin rebuild-map --yes").exit_code == 0)
        assert nodes.run("get key").stdout == "kept"

        # docs/operations/failures.md puts back `rocks/` in this way.
        (replaced,) = (pid for pid in nodes.replicas(0) if psutil.Process(pid).cwd() == str(group))
        subprocess.run(["flock", group, "flock", group / ".lock", "true"], check=True, timeout=60)
        until(lambda: len(nodes.replicas(0) - {replaced}) == 2)
        assert nodes.run("put key new").exit_code == 0
        assert "has exited" not in log.read_text()
