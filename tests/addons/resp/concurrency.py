"""Spreads the keys of the proxy over groups, and runs concurrent clients on them."""

import asyncio


async def spread(world):
    """Put `a` and `h` into two shards of group 1, and `z` into group 2."""
    await world.split(1, b"0/g")
    await world.split(2, b"0/m")
    await world.move(3, 2)
    await world.settle()


async def alongside(loops, scenario):
    """Call each of the `loops` repeatedly until the scenario has ended."""

    async def repeat(function):
        while not main.done():
            await function()

    main = asyncio.ensure_future(scenario)
    await asyncio.gather(main, *map(repeat, loops))
