"""Delays the replies to acquisitions, so that a holder begins with little of its lease left."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

from shardkv.wire.kv import frames
from tests.sim.environment.network import CallMessage
from tests.sim.world import World

RATE = 0.3


@contextmanager
def slow_acquisitions(
    world: World, rng: Random, counts: Counter[str], ttl: float, is_acquisition: Callable[[int, bytes], bool]
) -> Iterator[None]:
    """`is_acquisition` gets the kind and the argument of each write. `ttl` is that of the shortest lease."""

    def hold_back(message: CallMessage) -> bool:
        if not message.is_reply or message.method != "kv.write" or rng.random() >= RATE:
            return False
        sections = frames.unpack_sections(message.request) if message.request else ()
        if not any(any(map(is_acquisition, section.kinds, section.values)) for section in sections):
            return False
        counts["slow acquisitions"] += 1
        asyncio.get_running_loop().call_later(rng.uniform(0.3, 1.0) * ttl, message.deliver)
        return True

    world.network.hold_back = hold_back
    try:
        yield
    finally:
        world.network.hold_back = None
