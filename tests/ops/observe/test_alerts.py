"""The shipped alerts fire while a problem lasts and no longer, and like the dashboard keep clusters apart."""

import asyncio
import json
import re
import shutil
import subprocess
from pathlib import Path
from string import Template

import pytest
import yaml

from shardkv.raft.machine import STATE_FILE
from shardkv_ops.observe.exporting.metrics import replica_metrics
from tests.check.sources import ROOT
from tests.sim.world import World, in_world

ALERTS = ROOT / "deploy/alerts.yml"
FOUND_TIME = "shardkv_damage_found_time_seconds"


@in_world(groups=(1,), controllers=1, compact_bytes=500)
async def test_the_time_of_corruption_outlasts_the_repair_and_a_restart(world: World) -> None:
    clerk, process = world.clerk(), world.of(1)[0]

    def found_at() -> float:
        return next(each.samples[0].value for each in replica_metrics(process.raft) if each.name == FOUND_TIME)

    while STATE_FILE not in process.disk.files:
        await clerk.put("k", "v" * 100)
    assert found_at() == 0
    world.kill(process, power=False)
    process.disk.flip(STATE_FILE, 40, 1)
    await world.start(process)
    await asyncio.sleep(5.0)
    await world.restart(process)
    assert not process.raft.state_lost
    assert found_at() == pytest.approx(process.raft.wall_ms() / 1000 - 5, abs=2)


def replica(host, group, up="1x200", **metrics):
    """The series of a discovered replica. A metric is constant, or in the notation of promtool."""
    labels = f'job="shardkv", instance="{host}:74{group}", host="{host}:7400", group="{group}"'
    found = {f"up{{{labels}}}": up}
    if up != "0x200":
        metrics = {"raft_up": 1, "raft_has_leader": 1} | ({} if group else {"groups": 1}) | metrics
        for name, values in metrics.items():
            found[f"shardkv_{name}{{{labels}}}"] = values if isinstance(values, str) else f"{values}x200"
    return found


def dead(*hosts):
    return {series: "0x200" for host in hosts for group in (0, 1) for series in replica(host, group, "0x200")}


def running(*hosts, **metrics):
    return {
        series: values
        for host in hosts
        for group in (0, 1)
        for series, values in replica(host, group, **metrics).items()
    }


def leader(host, members="", problem=None, **metrics):
    """The controllers' leader. Each letter of `members` is a host with a controller and a replica."""
    found, labels = replica(host, 0, raft_is_leader=1, **metrics), f'job="shardkv", instance="{host}:740"'
    for address in (f"{member}:74{group}" for member in members for group in (0, 1)):
        found[f'shardkv_replica_assigned{{{labels}, address="{address}"}}'] = "1x200"
    return found | ({f'shardkv_problems{{{labels}, kind="{problem}"}}': "1x200"} if problem else {})


def proxy(**metrics):
    labels = 'job="shardkv-proxy", instance="p:7481"'
    return {f"{name}{{{labels}}}": f"{value}x200" for name, value in metrics.items()}


def by_hand(series):
    return {re.sub(r', (host|group)="[^"]*"', "", name): values for name, values in series.items()}


HEALTHY = running(*"bcd") | leader("b", "bcd")
AILING = {"raft_has_leader": 0, "disk_space_state": 2, "certificate_files_broken": 1, "raft_state_lost": 1}
# Each case has the series of 200 minutes, and the alerts that fire after 150 minutes.
CASES = {
    "healthy": (HEALTHY, ""),
    "a proxy is ready": (HEALTHY | proxy(up=1, shardkv_proxy_ready=1), ""),
    "a proxy is dead": (HEALTHY | proxy(up=0), "ProxyDown"),
    "a proxy has an expired certificate": (
        HEALTHY | proxy(up=1, shardkv_proxy_ready=0, shardkv_certificate_warning_time_seconds=0),
        "ProxyNotReady CertificateExpires",
    ),
    "two groups serve a key": (running(*"bcd") | leader("b", "bcd", "two_owners"), "TwoOwners"),
    "one node is dead": (running(*"bc") | dead("d") | leader("b", "bcd", "node"), "ReplicaDown Problem"),
    "a dead source lists its removed replicas": (HEALTHY | dead("a"), ""),
    "a removed replica still runs": (HEALTHY | running("a", **AILING), ""),
    "a member has the same faults": (
        HEALTHY | running("d", **AILING),
        "NoQuorum DiskFills CertificateExpires StateDamaged",
    ),
    "a short-lived certificate is not due yet": (
        HEALTHY
        | replica("c", 1, certificate_expiry_time_seconds=200 * 60, certificate_warning_time_seconds=151 * 60),
        "",
    ),
    "its renewal is overdue": (
        HEALTHY
        | replica("c", 1, certificate_expiry_time_seconds=200 * 60, certificate_warning_time_seconds=149 * 60),
        "CertificateExpires",
    ),
    "an older server's certificate expires soon": (
        HEALTHY | replica("c", 1, certificate_expiry_time_seconds=13 * 86_400),
        "CertificateExpires",
    ),
    "a departed group is deleted": (HEALTHY | replica("b", 2, "0x200"), ""),
    "a replica is also listed with an old metrics port": (HEALTHY | dead("d"), ""),
    "a majority is dead": (
        running("b", raft_has_leader=0) | dead(*"cd"),
        "ReplicaDown NoQuorum NoControllerLeader",
    ),
    "all controllers are dead": (
        {name: values for host in "bcd" for name, values in (dead(host) | replica(host, 1)).items()},
        "ReplicaDown NoControllerLeader",
    ),
    "all machines are dead": (dead(*"bcd"), "ReplicaDown NoMetrics"),
    "there are no targets": ({}, "NoMetrics"),
    "no source lists a new machine": (running(*"bc") | dead("a") | leader("b", "bcd"), "ReplicaNotScraped"),
    "no source lists the leader": (running(*"bc"), "NoControllerLeader"),
    "only the status shows the problem": (HEALTHY | leader("b", "bcd", "one_replica"), "Problem"),
    "a disk is slow": (HEALTHY | leader("b", "bcd", "slow_disk"), "SlowReplica"),
    "a link is slow": (HEALTHY | leader("b", "bcd", "slow_link"), "SlowReplica"),
    "a group is unavailable": (HEALTHY | leader("b", "bcd", unavailable=1), "Unavailable"),
    "the operator has declined TLS": (HEALTHY | leader("b", "bcd", "no_tls"), ""),
    "older servers": (running(*"bc") | leader("b"), ""),
    "older servers with a dead node": (running(*"bc") | dead("d") | leader("b"), "ReplicaDown"),
    "started by hand": (by_hand(running(*"bc") | leader("b")), ""),
    "started by hand, with a dead machine": (by_hand(running(*"bc") | dead("d") | leader("b")), "ReplicaDown"),
    "nodes as static targets": (by_hand(running(*"bc") | dead("a") | leader("b", "bcd")), "ReplicaDown"),
    "a replica has stopped": (HEALTHY | replica("c", 1, raft_up=0), "ReplicaDown"),
    "a disk fills": (HEALTHY | replica("c", 1, disk_free_bytes="1000-1x200"), "DiskFills"),
    "a full disk was freed": (HEALTHY | replica("c", 1, disk_free_bytes="1000x110 0x30 999x60"), ""),
    "a filling disk is gone": (HEALTHY | replica("c", 1, disk_free_bytes="1000-5x130 stale"), ""),
    "a former leader saw a problem": (HEALTHY | replica("c", 0, node_problems="1x140 stale"), ""),
    "the leader sees problems": (
        HEALTHY | leader("b", "bcd", node_problems=1, unsafe_placements=1, planner_waiting=1),
        "NodeProblem UnsafePlacement PlannerWaits",
    ),
    "a follower is silent": (HEALTHY | replica("c", 1, raft_follower_silent=1), "FollowerLags"),
    "the archiver has stopped": (HEALTHY | leader("b", "bcd", archive_time_seconds=1), "ArchiveStopped"),
    "the clocks are ahead": (
        HEALTHY
        | leader("b", "bcd", archive_time_seconds=10**9, archive_age_seconds=601, backup_age_seconds=10**6),
        "ArchiveStopped BackupOld",
    ),
    "corruption was repaired": (HEALTHY | replica("c", 1, damage_found_time_seconds=100 * 60), "StateDamaged"),
    "that was over an hour ago": (HEALTHY | replica("c", 1, damage_found_time_seconds=80 * 60), ""),
}


# The labels that replace the job's name for a cluster under test, and for a second cluster.
LAYOUTS = {
    "two jobs": ('job="one"', 'job="two"'),
    "one job": ('job="kv", cluster="one"', 'job="kv", cluster="two"'),
    "one job, and only one name": ('job="kv"', 'job="kv", cluster="two"'),
    "Kubernetes": ('job="pods", namespace="one"', 'job="pods", namespace="two"'),
}
# A healthy cluster with every series that could silence an alert. Its addresses are those of the other one.
NEIGHBOUR = (
    running(*"abcd")
    | replica("b", 2)
    | leader("b", "abcd", backup_time_seconds=10**9, backup_age_seconds=1)
    | leader("b", archive_time_seconds=10**9, archive_age_seconds=1)
    | proxy(up=1, shardkv_proxy_ready=1)
)
needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")


def relabel(series, labels):
    """Replace the job's name. A static target that has never replied needs the label `app` of our files."""

    def replace(name):
        app = "shardkv-proxy" if "shardkv-proxy" in name else "shardkv"
        has_app = series[name] == "0x200" and name.startswith("up{") and "host=" not in name
        return name.replace(f'job="{app}"', labels + (f', app="{app}"' if has_app else ""))

    return {replace(name): values for name, values in series.items()}


def firing(labels, alerts):
    """A check that exactly these alerts fire with these labels, and none with others."""
    samples = [f'{{alertname="Shardkv{name}", {labels}}}' for name in alerts.split()]
    kept = ", job, namespace, cluster" if labels else ""
    return f'group by (alertname{kept}) (ALERTS{{alertstate="firing"}})', dict.fromkeys(samples, 1)


def run_promtool(directory, cases, rule_files=(ALERTS,), at="150m"):
    """Each case has its series, and pairs of a query and the expected samples."""
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": f"{query} # {case}",
                    "eval_time": at,
                    "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
                }
                for query, samples in checks
            ],
        }
        for case, (series, *checks) in cases.items()
    ]
    file = directory / "test.yml"
    rule_files = list(map(str, rule_files))
    file.write_text(json.dumps({"rule_files": rule_files, "evaluation_interval": "5m", "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", str(file)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_alert_has_a_case() -> None:
    rules = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
    tested = {f"Shardkv{name}" for _, alerts in CASES.values() for name in alerts.split()}
    assert tested == {rule["alert"] for rule in rules if "alert" in rule}


def test_every_aggregation_and_join_keeps_the_labels_of_the_cluster() -> None:
    """The exceptions belong to ShardkvNoMetrics, which looks beyond one cluster on purpose."""
    rules = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
    text = " ".join(rule["expr"] for rule in rules)
    lists = re.findall(r"\b(?:by|on) \((.*?)\)", text)
    assert [each for each in lists if not each.startswith("job, namespace, cluster")] == [
        "namespace, instance",
        "",
    ]
    assert not re.search(r"\b(sum|min|max|avg|count|group) ?\(", text)


@pytest.mark.processes
@needs_promtool
def test_exactly_the_fitting_alerts_fire(tmp_path: Path) -> None:
    run_promtool(tmp_path, {case: (series, firing("", alerts)) for case, (series, alerts) in CASES.items()})


@pytest.mark.processes
@needs_promtool
def test_healthy_clusters_that_differ_in_one_label_change_no_alert(tmp_path: Path) -> None:
    ours, others = 'job="one", namespace="one", cluster="one"', {}
    for label in ("job", "namespace", "cluster"):
        others |= relabel(NEIGHBOUR, ours.replace(f'{label}="one"', f'{label}="two"'))
    cases = {
        case: (relabel(series, ours) | others, firing(ours, alerts))
        for case, (series, alerts) in CASES.items()
        if series  # Nothing shows that a cluster exists which has never had a target.
    }
    run_promtool(tmp_path, cases)


@pytest.mark.processes
@needs_promtool
def test_targets_are_recognized_and_missed_in_a_job_of_any_name(tmp_path: Path) -> None:
    ours, theirs = LAYOUTS["one job"]
    cluster = relabel(by_hand(running("e") | leader("e")) | proxy(up=1, shardkv_proxy_ready=1), ours)
    vanished = dict.fromkeys(cluster, "1x20 stale")
    stopped = vanished | {name: "1x20 0x180" for name in cluster if name.startswith("up{")}
    neighbour = relabel(NEIGHBOUR, theirs)
    renamed = {name.replace('"one"', '"new"'): "_x21 1x180" for name in cluster}
    pod = 'job="pods", namespace="one"'
    cases = {
        "all processes have stopped": (stopped | neighbour, firing(ours, "NoMetrics ReplicaDown ProxyDown")),
        "all targets have vanished": (vanished | neighbour, firing(ours, "NoMetrics")),
        "the cluster has got another name": (vanished | renamed, firing("", "")),
        "another program is down": (
            neighbour | {f'up{{{theirs}, instance="db:9187"}}': "0x200"},
            firing("", ""),
        ),
    }
    for file in sorted(ALERTS.parent.glob("kubernetes*/*.yaml")):
        for app in re.findall(
            r"(?m)^      labels: {app: (.+)}\n      annotations: {prometheus", file.read_text()
        ):
            series = neighbour | {f'up{{{pod}, app="{app}", instance="10.1.0.1:7600"}}': "0x200"}
            cases[f"{app} has never started"] = series, firing(pod, "NoMetrics ReplicaDown")
    assert len(cases) == 6
    run_promtool(tmp_path, cases)


@pytest.mark.processes
@needs_promtool
def test_a_second_cluster_changes_no_panel_of_the_dashboard(tmp_path: Path) -> None:
    dashboard = json.loads(ALERTS.with_name("grafana.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    metrics = set(re.findall(r"\b(?:shardkv|process)_\w+", " ".join(queries)))
    variables = [variable["name"] for variable in dashboard["templating"]["list"]][1:]

    def series_of(labels):
        series = {}
        for name in metrics:
            for bucket in (', le="1"', ', le="+Inf"') if name.endswith("_bucket") else ("",):
                is_counter = name.endswith(("_total", "_count", "_bucket"))
                series[f'{name}{{{labels}, instance="a"{bucket}}}'] = "0+1x10" if is_counter else "1x10"
        return series

    cases = {}
    for layout, (ours, theirs) in LAYOUTS.items():
        chosen = dict.fromkeys(variables, "") | dict(re.findall(r'(\w+)="(\w+)"', ours))
        # promtool has one sample a minute, and a rate needs two.
        filled = [Template(query).substitute(chosen).replace("[1m]", "[5m]") for query in queries]
        cases[f"{layout}: ours"] = series_of(ours), *[(f"count({each})", {"{}": 1}) for each in filled]
        cases[f"{layout}: theirs"] = series_of(theirs), *[(each, {}) for each in filled]
    run_promtool(tmp_path, cases, rule_files=(), at="10m")
