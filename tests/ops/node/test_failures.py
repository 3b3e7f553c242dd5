"""Takes real nodes through each kind of failure, and repairs them with the commands that `status` prints."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from tests.helpers.last_resorts import advise_at_once
from tests.helpers.waiting import until
from tests.ops.node import drill as drills
from tests.ops.node.drill import ADMIN, Drill
from tests.ops.node.manual import steps

pytestmark = [pytest.mark.timeout(600), *drills.pytestmark]

# A command, and the machine on which it must run. Without one, it runs on the admin's machine.
COMMAND = re.compile(r"(?:on (\S+), as root, run )?`([^`]+)`")
# An operator runs these. Other commands only show something, or are named as the cause of a state.
REPAIRS = re.compile(r"shardkv (recover /|init --recover|admin rebuild-map|admin node (decommission|resume))")
# None of this fits a cluster of nodes whose credentials are right.
BAD_ADVICE = re.compile("admin join|member add|member replace|--join|`shardkv init`|DATA|cluster's CA|revoke")
# The worst severity among the firing alerts, for each verdict of the web page.
SEVERITIES = {"healthy": None, "degraded": "warning", "critical": "critical", "unknown": "critical"}
KEYS = {f"{letter}-key": letter for letter in "0Am~"}
POLL_SECONDS = 1.5  # Each `status` starts a new Python, and takes the CPU from the repair that it waits for.


class Operator:
    """Reads `status`, and does what it says."""

    def __init__(self, drill, spares):
        self.drill, self.spares, self.shown, self.history = drill, list(spares), "", []

    def look(self):
        done = self.drill.status("--timeout 5")
        self.shown, self.exit_status = done.stdout + done.stderr, done.returncode
        self.problems = [line[2:] for line in self.shown.splitlines() if line.startswith("! ")]
        assert not BAD_ADVICE.search(self.shown), self.shown

    def follow(self):
        """Run the repairs of the last output. One that must wait is printed again by the next `status`."""
        if self.spares and re.search("add a (machine|node)", self.shown):
            address = self.drill.addresses[host := self.spares.pop(0)]
            self.drill.add(host)
            until(
                lambda: f"{address}:7400" in self.drill.run(ADMIN, "shardkv admin node list").stdout, seconds=90
            )
        for host, command in dict.fromkeys(COMMAND.findall(self.shown)):
            if REPAIRS.match(command):
                done = self.drill.run(self.drill.host_of(host) if host else ADMIN, command, check=False)
                output = done.stdout + done.stderr
                print(f"{self.shown}{host}$ {command}\n{output}")
                assert done.returncode == 0 or "repeat the command" in output, output
                self.history.append((command, output))

    def follow_until(self, is_done):
        def step():
            self.follow()
            self.look()
            return is_done()

        until(step, 150, poll_seconds=POLL_SECONDS, describe=lambda: self.shown)

    def is_healthy(self):
        return not (self.exit_status or self.problems or "planner" in self.shown)

    def outputs(self, text):
        """The outputs of the commands with this text that were run for the current state."""
        return [output for command, output in self.history if text in command]

    def hosts_of(self, name):
        """The machines of the "controller" or of "group 1", according to the last output."""
        return [self.drill.host_of(address) for address in re.findall(rf"(?m)^{name} +(\S+:\d+)", self.shown)]


# ---- Causes


def kill_controllers(operator):
    drill, hosts = operator.drill, operator.hosts_of("controller")
    (survivor,) = set(range(4)) - set(hosts)
    drill.variables["SHARDKV_CONTROLLERS"] += f",{drill.addresses[survivor]}:7400"
    drill.kill(*hosts)


def decommission_and_switch_off(operator):
    assert 2 in operator.hosts_of("controller") and 2 in operator.hosts_of("group 1")
    operator.drill.run(ADMIN, f"shardkv admin node decommission {operator.drill.addresses[2]} --wait")
    operator.drill.kill(2)


def return_empty(operator):
    operator.drill.wipe(1)
    operator.drill.run(1, *steps("A disk is lost"))


# ---- Remedies


def repair(operator):
    operator.follow_until(operator.is_healthy)


def replace_machine(operator):
    repair(operator)
    assert len(operator.outputs("decommission")) == 1 and operator.drill.addresses[2] not in operator.shown


def recover(operator):
    operator.follow()
    assert len(operator.outputs("shardkv recover")) == 1, "one command recovers both replicas"
    (ran,) = [command for command, _ in operator.history if "shardkv recover" in command]
    shown = steps("Recover nodes", "disaster-recovery")[0].strip()
    assert re.sub(r"\d+", "N", ran) == re.sub(r"\d+", "N", shown)


def rebuild_map(operator):
    operator.follow_until(lambda: "add a node" in operator.shown)
    assert operator.outputs("rebuild-map") and operator.outputs("resume")


def start_machines(operator):
    """Take the first advice, so none of the last resorts may run."""
    named = re.findall(r"node (\S+) does not answer: start the machine", operator.shown)
    operator.drill.start(*map(operator.drill.host_of, named))
    until(lambda: operator.look() or operator.is_healthy(), seconds=90, describe=lambda: operator.shown)


def free_space(operator):
    """A replica keeps running on a full disk, or waits for space if one of its writes has failed."""
    (host,) = set(re.findall(r"(?m)^! [\w ]+: (\S+):\d+ .*Free some space there", operator.shown))
    operator.drill.free(operator.drill.host_of(host))
    repair(operator)


def retire_old_identity(operator):
    repair(operator)
    (output,) = operator.outputs("decommission")
    assert "revoke" not in output, "the live node of that machine uses the certificate"


def start_empty_controllers(operator):
    repair(operator)
    assert operator.outputs("init --recover") and not operator.outputs("shardkv recover")


# ---- The table


@dataclass
class State:
    name: str
    cause: Callable[[Operator], object] | None  # Without one, the last remedy has led to this state.
    verdict: str  # The web page's. It is unknown if no controller serves the page to the admin.
    phrases: tuple[str, ...] = ()  # `status` says all of this, in this order.
    remedy: Callable[[Operator], object] | None = None
    exit_status: int = 0


CASES = {
    "machines are lost": (
        {"nodes": 3, "spares": 3},
        State(
            "one node dead",
            lambda operator: operator.drill.kill(2),
            "degraded",
            ("has been unreachable", "start it", "decommission", "neither does its node. The planner waits"),
            replace_machine,
        ),
        State("after the decommission of a dead node", None, "healthy"),
        State(
            "a majority dead",
            lambda operator: operator.drill.kill(1, 3),
            "critical",
            ("no majority", "First start", "gone for good", "shardkv recover /var/lib/shardkv/", "This loses"),
            recover,
            exit_status=3,
        ),
        State(
            "after recover",
            None,
            "unknown",
            (
                "rebuild-map",
                "unless a recovery has given up its disk",
                "admits only operators",
                "group 1 has only 1 voter",
                "serves nothing",
            ),
            rebuild_map,
            exit_status=3,
        ),
        State("a single copy", None, "degraded", ("group 1 has only 1 voter", "The planner waits"), repair),
    ),
    "machines return": (
        {"nodes": 4, "spares": 0},
        State(
            "all controllers dead",
            kill_controllers,
            "unknown",
            ("First start", "gone for good", "init --recover", "only a backup"),
            start_machines,
            exit_status=3,
        ),
        State("after the decommission of a live node", decommission_and_switch_off, "healthy"),
        State(
            "a full disk",
            lambda operator: operator.drill.fill(0),
            "degraded",
            ("! group 1: 10.0.0.1", "Free some space there. The planner waits"),
            free_space,
        ),
        State(
            "an empty disk",
            return_empty,
            "degraded",
            ("without its old disk", "mount the disk", "decommission"),
            retire_old_identity,
        ),
        State(
            "all controllers' disks lost",
            lambda operator: operator.drill.delete_controllers(),
            "unknown",
            ("First try", "is gone", "gone for good", "init --recover", "The groups keep", "are lost"),
            start_empty_controllers,
            exit_status=3,
        ),
    ),
}


def without_numbers(lines):
    return sorted(re.sub(r"\d+ s\b", "", line) for line in lines)


def check(operator, state):
    """Wait until `status`, the web page and the alerts all show the state."""
    drill, seen = operator.drill, {}
    wanted = re.compile(".*".join(map(re.escape, state.phrases)), re.DOTALL)

    def agree():
        operator.look()
        if operator.exit_status != state.exit_status or not wanted.search(operator.shown):
            return False
        health = page["health"] if (page := drill.page()) else {"verdict": "unknown", "problems": []}
        alerts = drill.alerts()
        seen.update(health=health, alerts=alerts)
        kinds = {alert["kind"] for alert in alerts if alert["alertname"] == "ShardkvProblem"}
        return (
            health["verdict"] == state.verdict
            and bool(operator.problems) == (state.verdict != "healthy")
            and (not page or without_numbers(page["problems"]) == without_numbers(operator.problems))
            and min((alert["severity"] for alert in alerts), default=None) == SEVERITIES[state.verdict]
            # Only the controllers' leader exports the problems.
            and (state.exit_status or kinds == {problem["kind"] for problem in health["problems"]})
        )

    until(
        agree, seconds=90, poll_seconds=POLL_SECONDS, describe=lambda: f"{state.name}: {seen}\n{operator.shown}"
    )
    print(f"---- {state.name}: {sorted({alert['alertname'] for alert in seen['alerts']})}\n{operator.shown}")


@pytest.mark.parametrize("case", CASES)
def test_the_commands_that_status_prints_repair_the_cluster(case, tmp_path, monkeypatch):
    advise_at_once(monkeypatch)
    settings, *states = CASES[case]
    # The planner replaces nothing by itself in this time, so each state lasts until the operator acts.
    with Drill(tmp_path, **settings, replace_after=1800) as drill:
        operator = Operator(drill, range(settings["nodes"], len(drill.addresses)))
        drill.run(ADMIN, "\n".join(f"shardkv put '{key}' '{value}'" for key, value in KEYS.items()))
        operator.look()
        for state in [*states, State("repaired", None, "healthy")]:
            operator.history.clear()
            if state.cause:
                state.cause(operator)
            check(operator, state)
            if state.remedy:
                state.remedy(operator)
        status = json.loads(drill.status("-o json").stdout)
        groups = [status["controllers"], *status["groups"].values()]
        assert all(len(replicas) == 3 and all(replicas.values()) for replicas in groups)
        stored = drill.run(ADMIN, "\n".join(f"shardkv get '{key}'" for key in KEYS)).stdout
        assert stored == "".join(KEYS.values())
