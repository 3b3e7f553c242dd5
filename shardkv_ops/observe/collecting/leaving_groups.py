"""Decides which groups outside the shard map still hold data. Pure.

A group has *departed* once the map no longer lists it. It is *leaving* while it has a shard, or another
group has an unfinished migration with it, which may be for hours. **The groups that hold data are those of the
map and the leaving ones.** `Overview.groups` has exactly these.

Each group on a shard's way names the one before it, so the leaving groups are found by following these names
from the groups of the map. This *trail* never leads to a group that has finished, so those cost nothing.
"""

from collections.abc import Mapping

from shardkv.shardctrler.locating.whereabouts import partners_of
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.status import Statuses, leader_among, reachable


def departed_addresses(config: Config, controllers: Statuses) -> dict[Gid, list[str]]:
    """The addresses of all departed groups. If the controllers differ, the most advanced one counts."""
    addresses: dict[Gid, list[str]] = {}
    for status in sorted(reachable(controllers).values(), key=lambda status: status.applied_index):
        addresses |= status.departed
    for gid in config.groups:  # A controller that lags may not know that a group has joined again.
        addresses.pop(gid, None)
    return addresses


def possibly_running(controllers: Statuses) -> set[Gid]:
    """The departed groups that still call a controller, or that left recently if one of them is silent."""
    statuses = reachable(controllers).values()
    gids = {gid for status in statuses for gid in status.running_departed}
    if not all(controllers.values()):
        gids.update(gid for status in statuses for gid in status.recently_departed)
    return gids


def on_trail(config: Config, groups: Mapping[Gid, Statuses]) -> set[Gid]:
    """The groups with which these have unfinished migrations. Only leaders count, as followers may be stale."""
    # After the last group has left, only the map knows who has the data.
    holders = set() if config.groups else {shard.holder for shard in config.by_id.values()}
    leaders = (leader_among(replicas.values()) for replicas in groups.values())
    return holders | partners_of(filter(None, leaders))


def is_trail_broken(config: Config, groups: Mapping[Gid, Statuses]) -> bool:
    """Whether one of these groups cannot name its migrations, as when it lacks a leader or the latest map."""
    leaders = (leader_among(replicas.values()) for replicas in groups.values())
    return not all(leader and leader.config_num >= config.num for leader in leaders)


def has_shards(replicas: Statuses) -> bool:
    """Whether a group's own leader says that it has or expects a shard."""
    leader = leader_among(replicas.values())
    return leader is not None and bool(leader.shards)
