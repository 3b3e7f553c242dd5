"""Returns the reason for which a simulated cluster of nodes rejects an admin's request."""

import pytest

from shardkv.shardctrler.client import AdminRefused


async def refusal(world, **operation):
    with pytest.raises(AdminRefused) as caught:
        await world.admin(**operation)
    return str(caught.value)
