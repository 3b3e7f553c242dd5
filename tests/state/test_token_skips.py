"""How far a group skips its fencing tokens when it cannot know the newest ones."""

import pytest

from shardkv.shardctrler.shard_map import Change, Move, Shard
from shardkv.state import commands
from shardkv.state.locks import HOUR_US, MIN_SKIP, MIN_SKIP_WITH_VERSIONS, MONTH_US, token_above, token_ceiling
from shardkv.wire.kv.features import Feature
from tests.state.logged_writes import entries, new_machine
from tests.state.one_machine import ONE, learn

WALL_MS = 1_790_000_000_000
CEILING = token_ceiling(WALL_MS)


@pytest.mark.parametrize(
    ("newest", "skipped"),
    [
        (CEILING - MIN_SKIP, MIN_SKIP),
        (CEILING - MIN_SKIP + 1, MIN_SKIP_WITH_VERSIONS),
        (CEILING + HOUR_US - 1, MIN_SKIP_WITH_VERSIONS),
        (CEILING + HOUR_US, MONTH_US),
    ],
)
def test_a_skip_passes_the_ceiling_only_if_that_is_used_up(newest, skipped):
    assert token_above(newest, 0, WALL_MS, MIN_SKIP_WITH_VERSIONS) == newest + skipped


@pytest.mark.parametrize("level", [Feature.TOKEN_CEILING.level - 1, Feature.TOKEN_CEILING.level])
@pytest.mark.parametrize("has_lost_shard", [False, True])
def test_a_rebuilt_map_with_a_lost_shard_skips_tokens_from_the_level_of_the_ceiling_on(level, has_lost_shard):
    first = Change(1, moves=(Move(1, b"", b"m", None, ONE),))
    shards = Shard(1, b"", b"m", 1, 1, 1), Shard(2, b"m", b"")
    rebuilt = Change(2, moves=(Move(2, b"m", b"", None, ONE),) if has_lost_shard else (), initial=shards)
    machine = new_machine()
    machine.apply(entries((WALL_MS, step) for step in [commands.raise_level(level), learn(first, rebuilt)]))
    skips = has_lost_shard and level == Feature.TOKEN_CEILING.level
    assert machine.locks.last_token == (CEILING if skips else 0)
