"""The shipped alerts fire while a problem lasts, and no longer."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from shardkv.observe.exporting.metrics import replica_metrics
from shardkv.raft.machine import STATE_FILE
from tests.sim.world import World, in_world

ALERTS = Path(__file__).parents[2] / "deploy/alerts.yml"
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


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")
def test_exactly_the_fitting_alerts_fire(tmp_path: Path) -> None:
    tests = [
        {
            "name": case,
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": f'group by (alertname) (ALERTS{{alertstate="firing"}}) # {case}',
                    "eval_time": "150m",
                    "exp_samples": [
                        {"labels": f'{{alertname="Shardkv{name}"}}', "value": 1} for name in alerts.split()
                    ],
                }
            ],
        }
        for case, (series, alerts) in CASES.items()
    ]
    file = tmp_path / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "evaluation_interval": "5m", "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", str(file)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
