"""Each loop of the manual ends with a failing status if a step fails, and leaves the reader's shell open.

The loops run in bash, where every program is a stub.
"""

import os
import re
import shutil
import subprocess

import pytest

from tests.check.shell_blocks import shell_blocks
from tests.check.sources import ROOT

# A command fails each time if it is the one in FAILING. The counter ends a loop that never would.
STUBS = """
stub() {
  echo "$*" >&3
  ((++calls < 1000)) || kill $$ $BASHPID
  [ "$*" != "$FAILING" ] || return 1
  [[ "$*" != "kubectl get"* ]] || echo pod/a pod/b
}
for name in shardkv kv kubectl secret scp ssh install sed curl; do
  eval "$name() { stub $name \\"\\$@\\"; }"
done
sleep() { :; }
timeout() { shift 2; "$@"; }
date() { :; }
exec 3>&1 >/dev/null
"""
LOOP = re.compile(r"\b(for|until|while) .*; do\b")
# A loop is part of a subshell or a function, which a failure can leave.
ENCLOSED = re.compile(r"^\(.*?(?:done[^\n]*|^)\)$|^(\w+)\(\) \{[^}\n]*\n.*?^\}$", re.MULTILINE | re.DOTALL)
PAGES = sorted(str(path.relative_to(ROOT)) for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])


def run(script, directory, failing=""):
    """Return the script's status, which is None if it has ended the shell, and the commands that it ran."""
    text = STUBS + script.replace("> /etc/shardkv/", "> ") + '\necho "status $?" >&3'
    environment = {"PATH": str(directory), "FAILING": failing}
    bash = [shutil.which("bash"), "--norc", "-c", text]
    done = subprocess.run(bash, cwd=directory, env=environment, capture_output=True, text=True, timeout=30)
    assert not done.stderr, script
    *commands, last = re.split(r"\n(?=\S)", done.stdout.strip())
    return int(last.split()[1]) if last.startswith("status ") else None, commands


@pytest.mark.processes
@pytest.mark.parametrize("page", [page for page in PAGES if LOOP.search((ROOT / page).read_text())])
def test_a_loop_fails_if_any_of_its_steps_fails(page, tmp_path):
    text = "".join(block.text for block in shell_blocks(page))
    assert not LOOP.search(ENCLOSED.sub("", text)), "put this loop into a subshell"
    for found in ENCLOSED.finditer(text):
        definition, function = found[0], found[1]
        if not LOOP.search(definition):
            continue
        script = f"{definition}\n{function} pki ca.pem" if function else definition
        status, commands = run(script, tmp_path)
        assert status == 0 and commands, script
        for command in commands:
            assert run(script, tmp_path, failing=command)[0] == 1, f"`{command}` fails in\n{script}"


@pytest.mark.processes
@pytest.mark.parametrize("program", ["scp", "ssh"])
@pytest.mark.parametrize("failure", ["exit 255", "exec sleep 20"])
def test_a_renewal_goes_on_after_a_host_that_fails_or_hangs_and_names_it(program, failure, tmp_path):
    for name in ("scp", "ssh", "shardkv"):
        fault = f'[[ "$*" != *root@10.0.0.1* ]] || {failure}' if name == program else ""
        (tmp_path / name).write_text(f'#!/bin/bash\n{fault}\necho {name} "$@"\n')
        (tmp_path / name).chmod(0o700)
    (block,) = (each.text for each in shell_blocks("docs/operations/security.md") if each.heading == "Renew")
    script = "sleep() { :; }\n" + block.replace("--foreground 60", "--foreground 2")
    environment = {"PATH": f"{tmp_path}:{os.defpath}"}
    done = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, timeout=15)
    assert re.findall(r"(?m)^ssh root@(\S+)", done.stdout) == ["10.0.0.2", "10.0.0.3"]
    *_, archiver, report = done.stdout.splitlines()
    assert archiver.startswith("shardkv backup archive --install")
    assert (done.returncode, report) == (1, "failed: 10.0.0.1")
