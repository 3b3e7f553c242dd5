"""A search reaches every previous owner of a shard, and its calls are bounded. The servers are doubles."""

import asyncio
from collections import Counter, defaultdict
from itertools import pairwise
from random import Random

import pytest

from shardkv.client.core.transport.router import Router
from shardkv.shardctrler.locating import shard_search
from shardkv.shardctrler.locating.previous_owners import MAX_PAGE_CHANGES, MAX_PAGES, PreviousOwners
from shardkv.shardctrler.shard_map import Change, Config, Group, Merge, Move, Shard, Split
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import Members, ReplicaStatus, ShardStatus
from tests.sim import loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time

GROUPS = {gid: Group(gid, (f"g{gid}:1",)) for gid in range(1, 151)}
LENDING = ShardStatus(state="LENDING")


class Cluster:
    """The history of a map, and the groups' statuses. Group 1 begins with the shards 1, 2 and 3."""

    dialer, last_address, max_reply_changes = Dialer(), "controller:1", 256

    def __init__(self):
        self.config, self.history, self.rng = Config(), [], Random(0)
        self.rows = defaultdict(dict)  # The shards in each group's status, or None if the group is down.
        self.asked_at, self.pages = defaultdict(list), []
        shards = Shard(1, b"", b"h", 1), Shard(2, b"h", b"p", 1), Shard(3, b"p", b"", 1)
        self.change(joined=tuple(GROUPS.values()), initial=shards)

    def change(self, **fields):
        self.history.append(Change(self.config.num + 1, **fields))
        self.config.apply(self.history[-1])

    def move(self, id, *gids):
        for gid in gids:
            shard = self.config.by_id[id]
            self.change(moves=(Move(id, shard.start, shard.end, GROUPS[shard.gid], GROUPS[gid]),))

    async def changes(self, since, wait, timeout, limit=0):
        page = self.history[since : since + min(limit, self.max_reply_changes)]
        self.pages.append(len(page))
        return page

    def prefetch(self, groups):
        pass

    async def status(self, dialer, address, *_):
        gid = int(address[1:-2])
        self.asked_at[gid].append(world_time())
        if self.rows[gid] is None:
            return None
        members = Members(voters={"1": address, "2": f"g{gid}:2"})
        return ReplicaStatus(gid=gid, config_num=self.config.num, shards=self.rows[gid], members=members)

    def router(self):
        router = Router(self)
        router.config = self.config
        return router


@pytest.fixture
def cluster(monkeypatch):
    cluster = Cluster()
    monkeypatch.setattr(shard_search, "fetch_status", cluster.status)
    return cluster


async def search(router, seconds, key=b"a"):
    """Keep searching as a waiting caller does. Returns the group to which the key is routed then."""
    shard, gid = router.lookup(key)
    deadline = world_time() + seconds
    while world_time() < deadline and router.lookup(key)[1] == gid:
        router.search(gid, {shard.id})
        await asyncio.sleep(0.05)
    return router.lookup(key)[1]


def test_only_the_previous_owners_are_asked_among_150_groups(cluster):
    cluster.move(1, 70, 150)
    cluster.move(2, 2, 3)
    cluster.move(3, 4)
    cluster.change(left=(1, 70))
    cluster.rows.update({1: {1: LENDING}, 70: None})
    router = cluster.router()
    assert loop.run(search(router, 0.1)) == 1
    assert cluster.asked_at.keys() == {1, 70} and len(cluster.pages) == 1
    assert router.addresses(1) == ("g1:1", "g1:2"), "a voter that the map lacks may be the leader"


def test_the_first_of_149_previous_owners_is_found_in_ten_rounds(cluster):
    cluster.move(1, *range(2, 151))
    cluster.rows.update(dict.fromkeys(GROUPS) | {1: {1: LENDING}})
    assert loop.run(search(cluster.router(), 5.5)) == 1
    rounds = Counter(at for times in cluster.asked_at.values() for at in times)
    assert list(rounds.values()) == [shard_search.MAX_CANDIDATES] * 10


def test_a_source_is_found_behind_5000_other_changes_which_are_read_once(cluster):
    cluster.move(1, 2)
    cluster.move(2, *[4, 5] * 2500)
    cluster.move(1, 3)
    cluster.rows[1] = {1: LENDING}
    assert loop.run(search(cluster.router(), 3.5)) == 1
    assert sum(cluster.pages) == cluster.config.num and max(cluster.pages) == MAX_PAGE_CHANGES
    assert sum(cluster.pages[:MAX_PAGES]) < 400


@pytest.mark.parametrize(
    ("rows", "is_finished"),
    [
        (None, False),
        ({1: ShardStatus(state="FROZEN")}, False),
        ({9: ShardStatus(state="PULLING")}, False),
        ({9: ShardStatus(state="SERVING", start="61", end="62")}, False),
        ({9: ShardStatus(state="SERVING", start="68", end="", waiting=1)}, False),
        ({9: ShardStatus(state="LENDING", start="68", end="")}, True),
        ({9: ShardStatus(state="SERVING")}, True),
        ({}, True),
    ],
)
def test_a_previous_owner_is_asked_with_a_backoff_until_it_has_handed_the_keys_over(cluster, rows, is_finished):
    cluster.move(1, 2)
    cluster.rows[1] = rows
    assert loop.run(search(cluster.router(), 60)) == 2
    delays = [later - earlier for earlier, later in pairwise(cluster.asked_at[1])]
    assert not delays if is_finished else len(delays) < 20 and delays[0] < 1 and 4 <= max(delays) < 5


@pytest.mark.parametrize("event", ["a further shard", "a pause"])
@in_virtual_time
async def test_a_shard_search_starts_over_after_a_pause_or_a_new_map(cluster, event):
    cluster.move(1, 2)
    router = cluster.router()
    cluster.rows[1] = {} if event == "a pause" else None
    await search(router, 10)
    cluster.rows[1] = {1: LENDING}
    if event == "a pause":
        await asyncio.sleep(shard_search.IDLE_SECONDS)
    else:
        cluster.move(2, 2)
    assert await search(router, 0.7) == 1


def test_a_late_redirect_does_not_replace_what_a_search_has_found(cluster):
    cluster.move(1, 2, 3)
    cluster.rows[1] = {1: LENDING}
    router = cluster.router()
    assert loop.run(search(router, 0.1)) == 1
    router.on_wrong_group(1, 3, 2, GROUPS[2].addresses)
    assert router.lookup(b"a")[1] == 1


@pytest.mark.parametrize("max_reply_changes", [1, 256])
def test_previous_owners_are_traced_through_splits_and_merges(cluster, max_reply_changes):
    cluster.max_reply_changes = max_reply_changes
    cluster.move(1, 2, 4)
    cluster.move(2, 3, 4)
    cluster.move(3, 8, 9)
    cluster.change(merge=Merge(1, 2, 4))
    cluster.move(1, 5)
    cluster.change(split=Split(1, b"k", 4, 5))
    owners, config = PreviousOwners(cluster), cluster.config
    loop.run(owners.fetch(config.in_order))

    def sources(*ids):
        return [(group.gid, epoch) for group, epoch in owners.of([config.by_id[id] for id in ids], config)]

    assert sources(1) == [(4, 9), (3, 5), (1, 4), (2, 3)]
    assert sources(4) == [(4, 9), (3, 5), (1, 4)]
    assert sources(4, 3) == [(4, 9), (3, 5), (1, 6), (8, 7)]
    assert sources(3, 4) == [(8, 7), (1, 6), (4, 9), (3, 5)]
    cluster.move(3, 10)
    owners.drop_outdated(config)
    assert sources(4) and not sources(3)


@pytest.mark.parametrize(("rejecting", "routed"), [(3, 4), (2, 1)])
@in_virtual_time
async def test_only_redirects_that_keep_leading_to_further_ones_start_a_search(cluster, rejecting, routed):
    cluster.move(1, 2, 3)
    cluster.rows[1] = {1: LENDING}
    router = cluster.router()
    for _ in range(3):
        assert not cluster.asked_at
        router.on_wrong_group(1, rejecting, 4, GROUPS[4].addresses)
        await asyncio.sleep(1)
    assert router.lookup(b"a")[1] == routed
    cluster.asked_at.clear()
    router.on_wrong_group(1, routed, 2, GROUPS[2].addresses)
    await asyncio.sleep(1)
    assert not cluster.asked_at, "a single redirect has started a search"


@in_virtual_time
async def test_the_owner_is_asked_if_the_group_of_a_redirect_fails(cluster):
    cluster.move(1, 2)
    cluster.rows[2] = {1: ShardStatus(state="SERVING")}
    router = cluster.router()
    router.on_wrong_group(1, 2, 1, GROUPS[1].addresses)
    assert await search(router, 0.1) == 2
