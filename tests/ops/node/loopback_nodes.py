"""Real nodes that share a port number, each on its own loopback address."""

import os
import signal
import subprocess
from contextlib import ExitStack

import psutil

from shardkv.testing import SHARDKV
from shardkv_ops.local.ports import free_port_base
from tests.helpers.waiting import until
from tests.ops.node.command_line import run
from tests.ops.node.processes import PORTS, PORTS_PER_SLOT, has_exited

HOSTS = [f"127.0.64.{n}" for n in range(1, 5)]


class Nodes(ExitStack):
    def __init__(self, login):
        super().__init__()
        self.port, self.login, self.running = free_port_base(PORTS + PORTS_PER_SLOT + 1), login, {}
        self.addresses = [f"{host}:{self.port}" for host in HOSTS[:3]]
        self.join = ",".join(self.addresses)

    def spawn(self, command, **options):
        process = self.enter_context(subprocess.Popen(command, text=True, **options))
        self.callback(process.kill)
        return process

    def start(self, n, data="data", slots=1, **variables):
        line = f"node --address {HOSTS[n]} --port {self.port} --join {self.join} --slots {slots} --no-metrics"
        line += f" --data {data}-{n} {self.login(n)}"
        self.running[n] = self.spawn([*SHARDKV, *line.split()], env=os.environ | variables)

    def kill(self, *numbers):
        for n in numbers:
            children = psutil.Process(self.running[n].pid).children()
            self.running[n].send_signal(signal.SIGKILL)
            self.running[n].wait()
            until(lambda children=children: all(map(has_exited, children)))

    def run(self, line):
        return run(f"{line} --controllers {self.join} {self.login(0)}")
