"""`admin quota set` changes only the limits that it is given."""

import json

from tests.sim.workloads.console import Console
from tests.sim.world import in_world


@in_world(groups=(1,), shards=1, replicas=1, controllers=1)
async def test_a_limit_that_is_left_out_keeps_its_value_and_0_removes_one(world):
    async def admin(line):
        done = await Console(world).type("admin", *line.split(), "-o", "json")
        assert done.exit_code == 0, done.output
        return json.loads(done.stdout)

    await admin("user add app --role read-write")
    for line in (
        "--for-user app --operations 5 --bytes 600 --connections 20",
        r"--escaped --prefix \xff --operations 1 --bytes 2",
        r"--prefix \xff --bytes 3",  # This prefix has four characters, but is listed like the last.
        "--for-user app --connections 10 --bytes 0",
        r"--escaped --prefix \xff --operations 7",
    ):
        await admin(f"quota set {line}")
    quotas = (await admin("quota list"))["quotas"]
    limits = [(each["operations"], each["bytes"], each["connections"]) for each in quotas]
    assert limits == [(5, 0, 10), (0, 3, 0), (7, 2, 0)]
