"""A restore has the accounts of its time, applies later withdrawals of access, and lists later grants."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.wire.security.secrets import Verifier
from shardkv_addons.backup.history.account_records import (
    AccountRecord,
    list_records,
    prune_records,
    write_record,
)
from shardkv_addons.backup.manifest import Damaged
from shardkv_addons.backup.restoring.restore_point import choose_restore_point
from shardkv_addons.backup.restoring.restored_accounts import RestoredAccounts, read_accounts
from shardkv_addons.backup.stores.store import chunk_name
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import add_backup


def app(*prefixes, role="read-write", token="old"):
    return User("app", Role(role), tuple(map(str.encode, prefixes)), token and Verifier.of(token))


def folded(*versions):
    """The first version is that of the restored time."""
    restored = RestoredAccounts(0)
    for time_ms, accounts in enumerate(versions):
        restored.add(AccountRecord(accounts, 1, time_ms, set()))
    return restored


def with_only(user):
    return Accounts(users={user.name: user} if user else {})


@pytest.mark.parametrize(
    ("versions", "expected", "applied", "skipped"),
    [
        ([app(), app()], app(), "", ""),
        ([app(), None], None, "'app' is removed", ""),
        ([None, app()], None, "", "user 'app' with the role read-write on all keys"),
        ([app(), None, app()], None, "'app' is removed", "user 'app' with"),
        ([app(), app(token="2"), app(token="3")], app(token="3"), "is replaced", ""),
        ([app(), app(token="2"), app()], app(token="2"), "is replaced", ""),
        ([app(), app(token=None)], app(token=None), "token of user 'app' is removed", ""),
        ([app(token=None), app()], app(token=None), "", "a token for user 'app'"),
        ([app(), app(role="admin")], app(), "", "the role admin"),
        ([app(role="admin"), app("a")], app("a"), "restricted to the role read-write on 'a'", ""),
        ([app(), app(role="read-only"), app()], app(role="read-only"), "read-only", "read-write"),
        ([app("a"), app()], app("a"), "", "all keys"),
        ([app("a", "bb"), app("aa", "b")], app("bb", "aa"), "'bb' and 'aa'", "'aa' and 'b'"),
        ([app("a"), app("b")], None, "is removed", "on 'b'"),
    ],
)
def test_later_versions_only_restrict_a_user(versions, expected, applied, skipped):
    restored = folded(*map(with_only, versions))
    assert restored.accounts().users.get("app") == expected
    for text, lines in ((applied, restored.applied_changes()), (skipped, restored.skipped_grants())):
        assert [text in line for line in lines] == [True] * bool(text), lines


def test_a_user_may_use_exactly_the_keys_that_every_version_allows():
    rng, keys = Random(1), ["a", "aa", "ab", "aba", "b", "ba", "c"]
    for _ in range(200):
        versions = [app(*rng.sample(keys, rng.randrange(4))) for _ in range(3)]
        user = folded(*map(with_only, versions)).accounts().users.get("app")
        for key in map(str.encode, keys):
            assert bool(user and user.may_access([key])) == all(each.may_access([key]) for each in versions)


def test_a_quota_goes_with_its_user_and_access_control_is_remembered():
    base = with_only(app()).with_quota(pb.Quota(user="app", operations=1))
    assert folded(base, with_only(app())).accounts() == base
    assert not folded(base, Accounts()).accounts().quotas.users
    assert folded(base, Accounts(enabled=True)).accounts().enabled
    assert folded(Accounts(enabled=True), base).accounts().enabled


def version(number, names, revoked=()):
    """Accounts with one user for each letter of `names`."""
    users = {name: replace(app(), name=name) for name in names}
    return Accounts(number, users=users, revoked={id: pb.Revocation(id=id, user="a") for id in revoked})


def record(store, time_ms, accounts, groups=((1, 7),), config_num=1):
    return asyncio.run(write_record(store, "c", AccountRecord(accounts, config_num, time_ms, set(groups))))


def backup(store, time_ms, accounts, config_num=1):
    state = pb.ExportedState(format=1, accounts=accounts.encode(), config={"num": config_num})
    return add_backup(store, time_ms, {1: 7}, state=state)


def read(store, at=None, warn=pytest.fail):
    point = asyncio.run(choose_restore_point(store, "b10", at))
    return asyncio.run(read_accounts(store, point, warn))


def names(restored):
    return "".join(restored.accounts().users)


def test_only_the_records_of_the_restored_cluster_apply():
    store = InMemory()
    backup(store, 10, version(2, "ab"))
    record(store, 15, version(9, "x", [b"foreign"]), groups=[(1, 8)])
    assert not read(store).is_archived
    record(store, 20, version(3, "abc"), groups=[(1, 7), (2, 5)])
    record(store, 30, version(4, "acd", [b"own"]), groups=[(2, 5)])
    assert [names(read(store, at)) for at in (None, 19, 20, 29, 30)] == ["a", "a", "ac", "ac", "acd"]
    restored = read(store)
    assert restored.is_archived and list(restored.accounts().revoked) == [b"own"]
    assert "of a is revoked" in restored.applied_changes()[-1] and not read(store, 30).applied_changes()


def test_a_restore_that_goes_back_keeps_the_accounts_of_the_requested_time():
    store = InMemory()
    backup(store, 10, version(2, "a"))
    record(store, 20, version(3, "ab"))
    moved = replace(asyncio.run(choose_restore_point(store, "b10", 19)), requested_ms=20)
    assert names(asyncio.run(read_accounts(store, moved, pytest.fail))) == "ab"


def test_records_are_ordered_without_clocks_and_across_a_recovery():
    store = InMemory()
    backup(store, 10, version(2, "abc"))
    record(store, 99, version(1, ""))
    record(store, 20, version(9, "abc", [b"lost in the recovery"]))
    record(store, 30, version(5, "ab"), config_num=2)
    assert names(read(store, 30)) == "ab" and read(store, 30).accounts().revoked


def test_a_later_backup_counts_as_a_record():
    store, warnings = InMemory(), []
    backup(store, 10, version(2, "ab"))
    later = backup(store, 20, version(3, "ac"))
    assert names(read(store)) == "a"
    store.objects[chunk_name(later.controllers)] = b"?"
    assert names(read(store, warn=warnings.append)) == "ab" and "backup b20 are skipped" in warnings[0]


def test_a_backup_without_users_gets_them_from_the_records():
    store = InMemory()
    manifest = add_backup(store, 10, {1: 7})
    assert read(store) is None
    record(store, 5, version(1, "a"))
    asyncio.run(prune_records(store, [manifest, backup(store, 20, version(2, "ab"))]))
    assert names(read(store)) == "a"


def test_only_a_corrupt_newest_record_stops_a_restore():
    store, warnings = InMemory(), []
    backup(store, 10, version(2, "ab"))
    name = record(store, 20, version(3, "a"))
    store.objects[name] = store.pack(b"other content")[1]
    with pytest.raises(Damaged, match=f"{name} is corrupt.*delete that object"):
        read(store)
    record(store, 30, version(4, "ac"))
    assert names(read(store, warn=warnings.append)) == "a" and name in warnings[0]


def test_records_are_pruned_once_every_backup_supersedes_them():
    store = InMemory()
    remaining = [backup(store, 10, version(4, "a"), 2), backup(store, 20, version(9, "a"), 4)]
    record(store, 1, version(1, "a"))
    kept = [
        record(store, 2, version(2, "a"), groups=[(1, 8)]),
        record(store, 3, version(3, "a", [b"lost in a recovery"])),
        record(store, 4, version(4, "a")),
        record(store, 15, version(3, ""), config_num=3),
    ]
    asyncio.run(prune_records(store, remaining))
    assert [name for _, name in asyncio.run(list_records(store, "c"))] == kept


def test_accounts_in_a_newer_format_are_not_interpreted():
    store = InMemory()
    add_backup(store, 10, {1: 7}, state=pb.ExportedState(format=2, accounts=version(1, "a").encode()))
    warnings = []
    assert read(store, warn=warnings.append) is None and "use a newer version" in warnings[0]


def test_a_backup_without_users_names_no_chunk_to_read():
    store = InMemory()
    remaining = [add_backup(store, 10, {1: 7}), add_backup(store, 20, {1: 8})]
    record(store, 5, version(1, "a"))
    store.get_chunk = pytest.fail  # A directory would fail with an error other than Missing.
    asyncio.run(prune_records(store, remaining))
