"""The corruption alert fires even if no scrape saw the repair in progress."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from shardkv.observe.metrics import replica_metrics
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


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")
def test_the_alert_fires_for_an_hour_after_corruption(tmp_path: Path) -> None:
    firing = 'count(ALERTS{alertname="ShardkvStateDamaged", alertstate="firing"})'
    series = {
        FOUND_TIME: "0x9 570x90",
        "shardkv_raft_state_lost": "0x100",
        "shardkv_scrub_damaged_files": "0x100",
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": firing, "eval_time": time, "exp_samples": [{"labels": "{}", "value": 1}] * fires}
            for time, fires in (("5m", False), ("11m", True), ("60m", True), ("80m", False))
        ],
    }
    file = tmp_path / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", str(file)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
