"""The balancer's rules that spread data over the groups: *full*, *tail* and *size* in `rules.py`. Pure."""

from shardkv.shardctrler.balance.decision import BalanceOperation, Steps
from shardkv.shardctrler.balance.loads import ShardLoad
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.split_keys import find_tail_key, has_sequential_keys
from shardkv.shardctrler.balance.view import ClusterView
from shardkv.shardctrler.shard_map import Gid, Shard, quote_key
from shardkv.wire.util.text import format_mib


def relieve_full(view: ClusterView) -> Steps[None]:
    """Move a shard away from each group whose disk is nearly full."""
    used = {gid: view.used_share(gid) for gid in view.gids}
    full = [gid for gid in view.changeable if used[gid] >= OPTIONS.full_share]
    emptiest = sorted(view.targets, key=lambda gid: (used[gid], gid))
    for source in view.select_sources(full, used.__getitem__):
        yield
        if view.used_share(source) < OPTIONS.full_share:
            continue  # The moves of other groups free enough of its disk.
        roomy = [gid for gid in emptiest if used[gid] < used[source] - OPTIONS.min_share_difference]
        changeable = [gid for gid in roomy if gid in view.changeable]
        free = list(view.limits.targets_for(source, changeable, is_urgent=True))
        # A move to a partner would queue behind the migrations that the two groups have already.
        free.sort(key=view.newest[source].partners.__contains__)
        is_relieved = any(_move_for_space(view, source, target) for target in free[: OPTIONS.max_targets])
        if not is_relieved and len(free) == len(roomy):
            _note_lack_of_space(view, source)


def _note_lack_of_space(view: ClusterView, source: Gid) -> None:
    # A minority of full disks stops no write, and `status` names each of them with its own advice.
    is_out_of_space = view.used_share(source) >= 1 and not view.disks.has_majority_with_space(source)
    if is_out_of_space and view.size[source]:
        view.notes.append(
            f"group {source} is out of disk space, and no move would help: its shards are pinned, or no "
            "other disk has room for them. Free some space, or add a group"
        )


def _move_for_space(view: ClusterView, source: Gid, target: Gid) -> bool:
    """Move the largest shard, or else the upper half of one, that leaves the target emptier than the source.

    Each such move lowers the higher of the two shares, so no shard moves back. Returns whether one fits.
    """
    used = view.used_share(source)
    max_used = min(1.0, used - OPTIONS.min_share_difference)
    # An almost empty shard frees nothing, but its keys can be written again if the group rejects writes.
    min_bytes = 0 if used >= 1 else OPTIONS.nearly_empty_bytes
    shards = sorted(view.shards(source), key=lambda each: (-each[1].size, each[0].id))
    reason = (
        f"group {source} has used {min(used, 1):.0%} of its disk space, and group {target} "
        f"{view.used_share(target):.0%}"
    )
    room = view.disks.room_below(target, max_used)
    for shard, load in shards:
        if load.size < min_bytes:
            break
        if load.size < room:
            view.add(BalanceOperation("move", shard.id, reason, to=target, size=max(1, load.size)), load.work)
            return True
        half = load.size // 2
        if half < room and view.may_split and load.middle > shard.start and shard.contains(load.middle):
            view.add(BalanceOperation("split", shard.id, reason, load.middle, target, half), load.work / 2)
            return True
    return False


def split_tails(view: ClusterView) -> Steps[None]:
    """Split off the tails of shards with sequential keys, so that the inserts go to other groups."""
    loaded = [gid for gid in view.settled if view.work[gid] >= OPTIONS.min_load]
    for source in view.select_sources(loaded, view.work.__getitem__):
        yield
        for shard, load in view.sampled_shards(source):
            if view.load_weights[source] * load.work < OPTIONS.min_load:
                continue
            keys = view.keys(shard)
            if not has_sequential_keys(keys) or view.loses_keys(shard):
                continue
            view.notes.append(
                f"shard {shard.id} of group {source} gets sequential keys, so all inserts go to one group at a "
                "time. To spread them, begin the keys with a part that varies, such as a hash"
            )
            _split_tail(view, shard, load, find_tail_key(keys))


def _split_tail(view: ClusterView, shard: Shard, load: ShardLoad, boundary: bytes) -> None:
    """Split a shard above its largest key, if its group has too much data. No limit on moves applies."""
    fill = view.fill(shard.gid)
    targets = [gid for gid in view.targets if view.is_unchanged(gid) and view.fill(gid) < fill]
    if (
        targets
        and view.may_split
        and view.is_unchanged(shard.gid)
        and load.size >= OPTIONS.min_tail_split_bytes
        and fill > OPTIONS.overload_ratio * view.mean_fill
        and boundary
        and shard.contains(boundary)
    ):
        target = min(targets, key=view.fill)
        reason = (
            f"sequential keys; those above {quote_key(boundary)} go to group {target}, which has the least data"
        )
        view.add(BalanceOperation("tail", shard.id, reason, boundary, target), load.work)


def balance_size(view: ClusterView) -> Steps[None]:
    """Move a shard from each group with much more than its share of the data to one with little."""
    sources = [gid for gid in view.gids if view.is_unchanged(gid) and _has_lasting_excess(view, gid)]
    for source in view.select_sources(sources, view.fill):
        yield
        targets = sorted(view.targets_with_cpu(source), key=lambda gid: (view.fill(gid), -gid))
        if not all(map(view.is_unchanged, targets)):
            # It is better to wait for an emptier group than to fill one that must pass the data on.
            targets = [gid for gid in targets if view.fill(gid) < view.mean_fill]
        # The emptiest groups may be those that have given their shards away because of their load.
        targets = [gid for gid in targets if _spare_work(view, gid) >= 0]
        free = view.free_targets(source, targets)
        if targets and not free:
            view.explain_lack_of_target(source, targets[0])
        for target in free:
            if _move_for_size(view, source, target):
                break


def _has_lasting_excess(view: ClusterView, gid: Gid) -> bool:
    max_size = OPTIONS.overload_ratio * view.mean_fill * view.capacity[gid]
    windows = view.last_windows(gid, OPTIONS.max_imbalance_seconds)
    return bool(windows) and all(window.size > max_size for window in windows)


def _spare_work(view: ClusterView, gid: Gid) -> float:
    """The load that may come with data that moves to the group, without causing an imbalance of load."""
    return max(view.mean_work, OPTIONS.min_load) - view.work[gid]


def _move_for_size(view: ClusterView, source: Gid, target: Gid) -> bool:
    """Move the largest shard that narrows the difference in fill between two groups without reversing it.

    Returns whether there is one.
    """
    both = view.size[source] + view.size[target]
    # With this much data, the target would be as full as the source.
    even_size = both * view.capacity[target] // (view.capacity[source] + view.capacity[target])
    spare = even_size - view.size[target]
    if 2 * spare < OPTIONS.min_size_difference_bytes:
        return False
    max_work = _spare_work(view, target)
    room = view.disks.room_below(target, max(OPTIONS.full_share, view.used_share(source)))
    fit = [
        (load.size, shard.id, load.work)
        for shard, load in view.shards(source)
        if OPTIONS.min_size_difference_bytes // 8 <= load.size <= spare
        and load.work <= max_work
        and load.size < room
        and shard.id not in view.cooldowns.moved
        and view.may_move(shard.id, target)
    ]
    if not fit:
        return False
    reason = (
        f"group {source} has {format_mib(view.size[source])}, and group {target} has "
        f"{format_mib(view.size[target])}"
    )
    if view.capacity[target] > OPTIONS.overload_ratio * view.capacity[source]:
        reason += " and more disk space"
    size, shard, work = max(fit)
    view.add(BalanceOperation("move", shard, reason, to=target, size=size), work)
    return True
