"""Starts the sandbox, and gives an operator shells in it."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.check.sources import ROOT
from tests.containers.kubernetes.tools import KUBERNETES, SetUpError
from tests.containers.kubernetes.volumes import DESTROYED

DESTROY_VOLUME = f"""#!/bin/sh
# Usage: destroy-volume CLAIM...
# The disks behind these claims fail for good. Their containers are killed, and cannot start again.
kubectl annotate --overwrite pvc "$@" {DESTROYED}=true >/dev/null || exit
is_waiting='jsonpath={{.status.containerStatuses[0].state.waiting}}'
for claim; do
  kubectl wait --for "$is_waiting" "pod/${{claim#*-}}" >/dev/null 2>&1
  echo "destroyed the volume of $claim"
done
"""


@dataclass(frozen=True)
class Cluster:
    shell: Path  # A program that takes the arguments of bash, and runs it in the sandbox.
    home: Path  # The shell's first working directory, which has copies of deploy/ and docs/.
    state: Path  # It has the logs of the control plane, and those of the containers in pods/.
    sandbox: subprocess.Popen


@contextmanager
def start_cluster(image, directory):
    """Run a cluster whose files are in the empty `directory`."""
    home, state = directory / "home", directory / "state"
    state.mkdir(0o700)
    for name in ("deploy", "docs"):
        shutil.copytree(ROOT / name, home / name)
    # A shell is PID 1, because it reaps orphans, such as the processes of a closed terminal.
    namespaces = [
        "unshare",
        "--net",
        "--mount",
        "--pid",
        "--fork",
        "--mount-proc",
        "sh",
        "-c",
        '"$@"; exit',
        "sh",
    ]
    sandbox = [sys.executable, "-m", "tests.containers.kubernetes.sandbox"]
    command = [*namespaces, *sandbox, state, json.dumps(asdict(image))]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    # Leaving the block closes the sandbox's input, and waits for its end.
    with subprocess.Popen(command, cwd=ROOT, start_new_session=True, **pipes) as process:
        if not process.stdout.readline():
            raise SetUpError(f"the cluster did not start. Its logs are in {state}")
        cluster = Cluster(directory / "shell", home, state, process)
        _write_shell(cluster)
        try:
            yield cluster
        finally:
            cluster.shell.unlink()  # Another process may get the id that it names.


def _write_shell(cluster):
    """The shell sees neither this machine's network nor its user's variables, so no other cluster either."""
    programs = cluster.state / "bin"
    programs.mkdir()
    (programs / "kubectl").symlink_to(KUBERNETES / "bin/kubectl")
    _write_program(programs / "destroy-volume", DESTROY_VOLUME)
    variables = {
        "PATH": f"{programs}:{sys.prefix}/bin:{os.environ['PATH']}",
        "HOME": cluster.home,
        "KUBECONFIG": cluster.state / "kubeconfig",
        "TERM": os.environ.get("TERM", "dumb"),
        "LANG": "C.UTF-8",
        "PS1": "sandbox$ ",
    }
    unshare_pid = cluster.sandbox.pid
    first_process = Path(f"/proc/{unshare_pid}/task/{unshare_pid}/children").read_text().strip()
    enter = ["nsenter", f"--target={first_process}", "--net", "--mount", "--pid"]
    environment = [
        "env",
        "-i",
        f"--chdir={cluster.home}",
        *(f"{name}={value}" for name, value in variables.items()),
    ]
    _write_program(cluster.shell, f'#!/bin/sh\nexec {shlex.join([*enter, *environment])} bash --norc "$@"\n')


def _write_program(path, text):
    path.write_text(text)
    path.chmod(0o700)
