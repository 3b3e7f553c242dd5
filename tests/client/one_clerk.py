"""A clerk in front of a single group, in virtual time, for tests that decide the fate of each frame."""

from collections.abc import Awaitable, Callable
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.wire.kv.frames import Limits
from tests.client.one_group import DONE, Fate, OneGroup
from tests.helpers.runners import run_with
from tests.sim.loop import run

# With these limits, the clerk rejects nothing locally.
LENIENT = Limits(key_bytes=1 << 16, value_bytes=16 << 20)


def _run_against_one_group(
    scenario: Callable[[OneGroup, AsyncShardClerk], Awaitable[None]],
) -> None:
    async def main() -> None:
        group = OneGroup()
        async with AsyncShardClerk(["c:1"], dialer=group, limits=LENIENT, rng=Random(1)) as clerk:
            await clerk.put("first", "of all")  # This call loads the shard map.
            await scenario(group, clerk)

    run(main())


against_one_group = run_with(_run_against_one_group)


def fates(*script: Fate) -> Callable[[bytes], Fate]:
    """Answer the next frames with these fates, and all later ones with success."""
    left = list(script)
    return lambda frame: left.pop(0) if left else DONE
