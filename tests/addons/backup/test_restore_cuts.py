"""Where a restore divides the shards that the balancer would split."""

from types import SimpleNamespace

import pytest

from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv_ops.admin.shard_map.slice_assignment import cuts_by_size
from shardkv_ops.admin.shard_map.slice_placement import Slice

HALF = BALANCER_OPTIONS.split_bytes // 2
# The first letter of a key is its shard.
CONFIG = SimpleNamespace(lookup=lambda key: SimpleNamespace(id=key[0]))


@pytest.mark.parametrize(
    ("sizes", "cuts"),
    [
        pytest.param({b"a1": HALF, b"a2": HALF - 1}, [], id="below the split size"),
        pytest.param({b"a1": HALF, b"a2": HALF}, [b"a2"], id="at the split size"),
        pytest.param({b"a1": HALF, b"a2": HALF + 1}, [b"a2"], id="above the split size"),
        pytest.param({b"a1": HALF - 1, b"a2": 1, b"a3": HALF}, [b"a3"], id="a part is filled to half"),
        pytest.param(
            {b"a1": HALF, b"a2": 1, b"a3": HALF, b"a4": 1}, [b"a2", b"a4"], id="each part counts alone"
        ),
        pytest.param({b"a1": HALF, b"b1": HALF, b"b2": HALF}, [b"b2"], id="each shard counts alone"),
    ],
)
def test_a_shard_is_cut_from_the_size_at_which_the_balancer_splits(sizes, cuts):
    slices = [Slice(start, min_bytes=1, max_bytes=size) for start, size in sizes.items()]
    assert cuts_by_size(CONFIG, slices) == cuts
