"""`shardkv admin transfer-leader` with real processes: operators choose which replica leads a group, or the
controllers.
"""

import pytest

from bench.live import LiveCluster, attempt
from shardkv.wire.calls import Code, parse_reply
from tests.sim.environment.network import SimDialer
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world

pytestmark = pytest.mark.timeout(180)


@pytest.mark.processes
def test_the_command_transfers_the_leadership_of_a_group_and_of_the_controllers() -> None:
    with LiveCluster(groups=1) as live:
        for gid in (1, CONTROLLER):
            before = live.leader(gid)
            done = live.json("admin", "transfer-leader", str(gid))
            assert done["former"] == before.address != done["leader"] == live.leader(gid).address
            back = str(before.index + 1)
            assert f"replica {back} at {before.address} leads" in live.run(
                "admin", "transfer-leader", str(gid), back
            )
            assert live.leader(gid).address == before.address
            assert "already" in live.run("admin", "transfer-leader", str(gid), back)
            rejected = attempt(live, "admin", "transfer-leader", str(gid), "9")
            assert rejected.returncode == 1 and "replica 9 cannot lead: it is not a voter" in rejected.stderr
        nowhere = attempt(live, "admin", "transfer-leader", "7")
        assert nowhere.returncode == 1 and "has no group 7" in nowhere.stderr


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_leader_without_other_voters_reports_why_it_cannot_transfer(world: World) -> None:
    for gid, call in ((1, "kv.transfer"), (CONTROLLER, "ctl.transfer")):
        leader = await world.leader(gid)
        dialer = SimDialer(world.network, "operator:1")
        code, why = parse_reply(await dialer.call(leader.address, call, b"", 5.0))
        assert code == Code.BAD_REQUEST and b"no other replica can lead" in why
