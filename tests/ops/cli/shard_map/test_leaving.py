"""`admin leave` and `--wait`, when an operator repeats or interrupts them."""

import asyncio
import os
import signal

import pytest

from shardkv_ops.cli.shared.options import run_async
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_group_that_has_left_is_still_needed_while_its_shards_migrate(world: World) -> None:
    """A second `leave` must not say "no group 2", as if the machines were free."""
    console, clerk = Console(world), world.clerk()
    (target,), (source,) = world.of(1), world.of(2)
    await clerk.put("k", "v")
    world.network.blocked_links = {(target.address, source.address), (source.address, target.address)}
    assert (await console.type("admin", "leave", "2")).exit_code == 0
    while not (await world.overview()).is_migrating():
        await asyncio.sleep(0.1)
    again = await console.type("admin", "leave", "2")
    assert again.exit_code == 1 and "group 2 has left, but may still have the only data" in again.output
    world.kill(target)  # Now no other process can report the migration.
    assert "only data of a shard" in (await console.type("admin", "leave", "2")).output
    await world.start(target)
    for unknown in (["7"], ["2", "7"]):
        assert "has no group" in (await console.type("admin", "leave", *unknown)).output
    world.network.blocked_links = set()
    waited = await console.type("admin", "leave", "2", "--wait")
    assert waited.exit_code == 0 and "every shard serves" in waited.output
    assert "has no group 2" in (await console.type("admin", "leave", "2")).output


def test_ctrl_c_lets_the_command_restore_the_terminal() -> None:
    """For example, a progress bar must show the cursor again."""
    done = []

    async def work() -> None:
        os.kill(os.getpid(), signal.SIGINT)  # The signal goes to the main thread, which waits for this one.
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.01)
            done.append("cleaned up")

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_async(work)
    finally:
        signal.signal(signal.SIGINT, before)
    assert done == ["cleaned up"]
