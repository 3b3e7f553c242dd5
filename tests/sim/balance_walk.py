"""Moves a hot range through the key space for 30 virtual hours, with all faults: `python -m
tests.sim.balance_walk --seeds N`.

These invariants must always hold:

- No shard holds more than twice the size limit. Nothing can be split while a group is unreachable or a
  migration is running, so what is inserted then and in the next ten minutes is allowed on top. So is, for an
  hour, what an admin unpins. The allowance lasts while a large shard waits for an unreachable group.
- There are only as many shards as the groups and their data require.
- Each group's moves and all merges per hour are bounded, and every split is justified by inserted bytes.
- No keys return within half an hour to a group that they left, unless groups join or leave
  (`BalanceModel.apply`).

Hours are measured by the controller's clock. If a new leader's clock jumps ahead, less real time has passed,
which the log cannot detect.
"""

import sys
from bisect import bisect_left
from collections import Counter
from random import Random

from shardkv.shardctrler.balance import rules
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.state import HOUR_MS
from tests.sim.models.balance_faults import MAX_GROUPS, FaultyModel
from tests.sim.models.balance_model import Load
from tests.sim.seeds import (
    run_seeds,
    seed_parser,
    seed_range,
)

HOURS = 30
STEPS_AN_HOUR = 10  # The hot range moves this many times per hour.
INSERTED_BYTES = 150_000  # The insertion rate in bytes per second.


def walk(seed: int, hours: int = HOURS, seconds: float = 10.0) -> FaultyModel:
    """Raises AssertionError."""
    model = FaultyModel(4, 4, seed=seed, seconds=seconds)
    width = model.faults.choice([0.01, 0.05, 0.2])
    for step in range(hours * STEPS_AN_HOUR):
        at = step / (hours * STEPS_AN_HOUR)

        def draw(rng: Random, at: float = at) -> float:
            return at + width * rng.random() if rng.random() < 0.8 else rng.random()

        load, rng = Load(draw), Random(step)
        for _ in range(int(3600 / STEPS_AN_HOUR / seconds)):
            model.insert([draw(rng) % 1.0 for _ in range(20)], int(INSERTED_BYTES * seconds))
            model.step(load)
        if step >= STEPS_AN_HOUR:  # Before this, the initial shards are still too large.
            check_sizes(model)
    check_acts(model)
    return model


def check_sizes(model: FaultyModel) -> None:
    shards = model.config.by_id
    sizes = {
        id: model.size(shard.start, shard.end) for id, shard in shards.items() if id not in model.auto.pinned
    }
    largest = max(sizes, key=sizes.__getitem__)
    max_bytes = 2 * OPTIONS.split_bytes + model.blocked_bytes
    assert sizes[largest] <= max_bytes, f"shard {largest} has {sizes[largest] >> 20} MiB: {model.verdict}"
    data = model.size(b"", b"")
    max_shards = OPTIONS.max_shards_per_group * MAX_GROUPS + data // OPTIONS.min_size_difference_bytes
    assert len(shards) <= max_shards, f"{len(shards)} shards for {data >> 20} MiB"


def check_acts(model: FaultyModel) -> None:
    max_moves = rules.max_moves_per_hour(MAX_GROUPS, model.max_group_shards)
    max_merges = rules.max_moves_per_hour(MAX_GROUPS, model.size(b"", b"") // OPTIONS.split_bytes)
    done = [(f"a move of group {gid}", times, max_moves) for gid, times in model.move_times.items()]
    done.append(("a merge", [at_ms for at_ms, act in model.acts if act.kind == "merge"], max_merges))
    for kind, times, limit in done:
        for first, at_ms in enumerate(times):
            count = bisect_left(times, at_ms + HOUR_MS) - first
            assert count <= limit, f"{count} times {kind} within an hour"
    cuts = sum(act.kind == "split" and not act.to for _, act in model.acts)
    # Each split needs half of the limit in new bytes, except for shards that were merged before.
    merges = sum(act.kind == "merge" for _, act in model.acts)
    assert cuts <= model.size(b"", b"") // (OPTIONS.split_bytes // 4) + merges, f"{cuts} cuts"


def run_seed(seed: int) -> Counter[str]:
    return walk(seed).counts


def main() -> None:
    parser = seed_parser(default_seeds=100)
    parser.add_argument("--workers", type=int, default=2)
    options = parser.parse_args()
    sys.exit(run_seeds(run_seed, seed_range(options), workers=options.workers))


if __name__ == "__main__":
    main()
