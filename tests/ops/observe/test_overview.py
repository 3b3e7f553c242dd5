"""What an overview concludes from the statuses of replicas, which are not a consistent snapshot."""

import pytest

from shardkv.shardctrler.shard_map import Config
from shardkv.wire.util.document import Json
from tests.ops.observe.statuses import overview_of


@pytest.mark.parametrize("terms", [(4, 5), (5, 4)])
def test_a_deposed_leader_that_still_claims_to_lead_is_ignored(terms: tuple[int, int]) -> None:
    replicas: dict[str, Json] = {f"a:{term}": {"role": "leader", "term": term} for term in terms}
    leader = overview_of(Config(), {}, {1: replicas | {"a:6": {"role": "candidate", "term": 6}}}).leader(1)
    assert leader is not None and leader.term == 5
