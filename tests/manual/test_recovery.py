"""A local cluster recovers from a lost majority by the steps of docs/operations/disaster-recovery.md."""

import re
import shlex

import pytest

from shardkv_ops.local.cluster import Cluster
from tests.check.procedures import Procedure
from tests.check.shell_blocks import open_shell, shell_blocks
from tests.helpers.waiting import until

PAGE = "docs/operations/disaster-recovery.md"
HEADING = "Recover a local cluster"
# The two commands that `up` prints for a lost replica, and the replica's address.
REJOIN = re.compile(r"^  (.+ --join (\S+) .+)\n  (shardkv admin member add .+)\n", re.MULTILINE)


@pytest.mark.processes
@pytest.mark.timeout(240)
def test_the_cluster_regains_its_keys_and_all_of_its_replicas(tmp_path):
    procedure, log = Procedure(HEADING, PAGE), tmp_path / "up.log"
    blocks = [each for each in shell_blocks(PAGE) if each.heading == HEADING]
    recover, rebuild_map, add = blocks

    def command(step):
        return shlex.join(["shardkv", *procedure.arguments(step)])

    with open_shell(tmp_path) as shell:
        shell.type("shardkv up --detach --groups 2 && shardkv put greeting hello")
        until(lambda: "no longer needed" in shell.type("shardkv admin leave 2 --wait"))
        shell.type("shardkv down --group 2")
        shell.type(f"{command(1)} && rm -r data/controller-[12] data/group-1-[12]")
        shell.run(recover)
        # A detached start does not wait for the rebuild.
        shell.type("! shardkv up --detach 2>refusal && grep -A1 'repair this' refusal | grep -q rebuild-map")
        shell.type(f"{command(3)} &>{log} &")
        until(lambda: log.exists() and "processes started" in log.read_text(), describe=log.read_text)
        until(lambda: "recovered" in shell.type("shardkv status || true"))
        shell.type("! shardkv status >status && grep 'group 1' status && ! grep 'group 2' status")
        shell.run(rebuild_map)
        shell.type("shardkv get greeting", ["hello"])

        until(lambda: len(REJOIN.findall(log.read_text())) == 4, describe=log.read_text)
        rejoins = REJOIN.findall(log.read_text())
        for serve, _, _ in rejoins:
            shell.type(f"{serve} &>/dev/null &")
        wait = add.text.partition(" && ")[0]
        for _, address, add_member in rejoins:
            shell.type(f"{wait.replace('127.0.0.1:7404', address)} && {add_member}")

        shell.type("shardkv down", ["stopped 6 processes"])
        shell.type("shardkv up --detach")
        shell.type(f"{command(6)} >status && ! grep '^!' status && [ $(grep -c follower status) = 4 ]")
        shell.type("shardkv get greeting", ["hello"])

        addresses = ",".join(Cluster.load(tmp_path / "work/data").addresses("group", 2))
        join = f"shardkv admin join 2 {addresses} --wait"
        shell.type(f"! {join} 2>refusal && grep 'follows another map' refusal")
        # The refusal and docs/groups.md ask for empty directories.
        shell.type("mkdir drained && shardkv down && mv data/group-2-* drained/ && shardkv up --detach")
        shell.type(join)
        shell.type("shardkv get greeting", ["hello"])


@pytest.mark.processes
@pytest.mark.timeout(240)
def test_down_ends_a_start_that_waits_for_the_rebuild(tmp_path):
    log = tmp_path / "up.log"
    with open_shell(tmp_path) as shell:
        shell.type("shardkv up --detach --groups 1 --controllers 2 --replicas 2 && shardkv down")
        shell.type("rm -r data/controller-1 data/group-1-1")
        shell.type("shardkv recover data/controller-0 data/group-1-0 --writes-may-be-lost")
        shell.type(f"shardkv up &>{log} & waiting=$!")
        until(lambda: log.exists() and "processes started" in log.read_text(), describe=log.read_text)
        shell.type("shardkv down && ! wait $waiting")
        last_line = log.read_text().splitlines()[-1]
        assert last_line == "shardkv: another command has stopped the cluster while it was starting"
        assert "go on" not in log.read_text()
