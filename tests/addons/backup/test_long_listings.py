"""Listings outlast an outage that begins late, and are continued if the store ends them early."""

import asyncio
from datetime import UTC, datetime

import pytest

from shardkv_addons.backup.history.account_records import Position, list_records
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.store import ObjectInfo, chunk_name
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import add_backup
from tests.sim.environment.virtual_time import in_virtual_time

PAGES = 8
PAGE_SECONDS = 120


async def list_with_outages(monkeypatch, outages):
    """`outages` has the seconds for which the store fails once a page is first requested."""
    from obstore.exceptions import GenericError

    from shardkv_addons.backup.stores import object_store

    now, down_until = asyncio.get_running_loop().time, {}

    async def pages(*_, **__):
        for page in range(PAGES):
            if any(now() < until for until in down_until.values()):
                raise GenericError("status code: 503")
            if page in outages and page not in down_until:
                down_until[page] = now() + outages[page]
                raise GenericError("status code: 503")
            await asyncio.sleep(PAGE_SECONDS)
            yield [{"path": chunk_name(f"{page:064x}"), "size": 1, "last_modified": None}]

    monkeypatch.setattr(object_store.obstore, "list", pages)
    return [item async for item in object_store.ObjectStore("s3://bucket", object()).list("chunks/")]


@pytest.mark.costly
@pytest.mark.parametrize("outages", [{4: 290}, {3: 200, 7: 200}])
@in_virtual_time
async def test_each_outage_of_a_long_listing_gets_five_minutes(monkeypatch, outages):
    assert len(await list_with_outages(monkeypatch, outages)) == PAGES


@pytest.mark.costly
@in_virtual_time
async def test_a_listing_fails_after_a_longer_outage(monkeypatch):
    with pytest.raises(BackupError, match="not listed"):
        await list_with_outages(monkeypatch, {4: 310})


class ShortListings(InMemory):
    """Like SeaweedFS 4.18, it counts deleted names toward a page, and takes a short page for the last one."""

    def __init__(self):
        super().__init__()
        self.deleted = set()

    def _page(self, prefix, offset=""):
        names = sorted(name for name in {*self.objects, *self.deleted} if name.startswith(prefix))
        return [name for name in [name for name in names if name > offset][:3] if name in self.objects]

    async def list(self, prefix):
        for name in self._page(prefix):
            yield ObjectInfo(name, 1, datetime.now(UTC))

    async def visit_names(self, prefix, visit, offset=""):
        for name in self._page(prefix, offset):
            visit(name)

    async def first_name_after(self, prefix, offset):
        return min(self._page(prefix, offset), default="")


def test_the_newest_backup_is_found_although_the_listing_ends_early():
    store = ShortListings()
    store.deleted = {"backups/b1.json", "backups/b2.json", "backups/b5.json"}
    for time_ms in (3, 4, 6, 7, 8):
        add_backup(store, time_ms, {1: 5})
    assert [each.time_ms for each in asyncio.run(catalog.list_backups(store))] == [3, 4, 6, 7, 8]


def test_the_records_of_users_are_found_behind_a_whole_page_of_deleted_ones():
    store = ShortListings()
    names = [f"accounts/c/{1:016x}-{version:016x}-{'0' * 64}" for version in range(9)]
    store.deleted, store.objects = set(names[:4]), dict.fromkeys(names[4:], b"")
    assert [name for _, name in asyncio.run(list_records(store, "c", Position(1, 4)))] == names[4:]
