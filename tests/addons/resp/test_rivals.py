"""Commands that read before they write succeed while others rewrite their keys, in a simulated cluster."""

import asyncio
from functools import partial
from itertools import count

import pytest

from tests.addons.resp.concurrency import alongside, spread
from tests.addons.resp.simulated import kind_of, multi, now, start_proxy
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

RIVALS, PROXIES = 16, 2
COMMANDS = {
    "INCRBYFLOAT": lambda number: [["INCRBYFLOAT", "a", 1]],
    "RENAME": lambda number: [["RENAME", "a", f"z{number}"]],
    "MULTI that writes a shared key": lambda number: multi(["GET", "a"], ["INCR", "z"]),
    "MULTI that writes its own key": lambda number: multi(["GET", "a"], ["SET", f"z{number}", 1]),
}


@pytest.mark.parametrize(("name", "connections"), list(zip(COMMANDS, [4, 4, 4, 40], strict=True)))
def test_no_command_fails_beside_the_transactions_of_other_clerks(name, connections):
    values = count()

    async def rewrite(tx):
        await tx.get_many(["0/a", "0/z"])
        tx["0/a"] = tx["0/z"] = str(next(values))

    async def send(client, number):
        end = now() + 1
        while now() < end:
            for command in COMMANDS[name](number):
                reply = await client(*command)
                assert kind_of(reply) == "OK" or reply == "-ERR no such key"
            await asyncio.sleep(0.3)

    @in_world(shards=1, controllers=1, replicas=1)
    async def scenario(world):
        await spread(world)
        proxies = [await start_proxy(world) for _ in range(PROXIES)]
        clients = [proxy.connect() for proxy in proxies * connections]
        rivals = [partial(world.clerk().transact, rewrite) for _ in range(RIVALS)] * 2
        await alongside(rivals, asyncio.gather(*map(send, clients, count())))

    scenario()
