"""Runs the manual's own searches of the audit logs in a node's directory."""

import os
import re
import subprocess

from tests.check.sources import ROOT


def search(data, beginning, **variables):
    """The output of the command in the manual that begins with this word."""
    section = (ROOT / "docs/operations/security.md").read_text().partition("## The audit log")[2]
    command = re.search(f"```text\n({beginning}\\b.*?)```", section, re.DOTALL)[1]
    script = command.replace("/var/lib/shardkv", str(data))
    environment = os.environ | {"LC_ALL": "C.UTF-8"} | variables
    done = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, timeout=30)
    return done.stdout.splitlines()


def lines_with_serial(data, serial):
    return search(data, "serial", serial=serial)


def rejections(data):
    return search(data, "grep")
