"""Tests that a user restricted to prefixes sees the load and size of other data, but neither its keys nor exact
counts.
"""

import json

import pytest

from shardkv.access.authorizer import AccessControl
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.shardctrler.codec import retention_in
from shardkv.shardctrler.queries.visibility import ALL_KEYS, REDACTED_CALLS, KeyVisibility
from shardkv.shardctrler.shard_map import Config, quote_key
from shardkv.wire.calls import BRIEF, WITHOUT_SIZES, parse_reply
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Caller, Member
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.status import ShardStatus, Undecided
from shardkv_ops.observe.collecting.group_load import Load
from tests.ops.observe.statuses import overview_of
from tests.ops.observe.user_views import filter_for_user
from tests.sim.world import in_world

APP = KeyVisibility((b"app/",))
ROW = ShardStatus(state="SERVING", keys=1234, bytes=98_765, reads=4321, writes=17)


def test_the_called_process_determines_what_its_caller_may_see():
    users = {
        user.name: user
        for user in (
            User("root", Role.ADMIN),
            User("all", Role.READ_ONLY),
            User("app", Role.READ_WRITE, (b"app/", b"\xff")),
        )
    }
    accounts = [Accounts(users=users, enabled=True)]
    access = AccessControl(lambda: accounts[0], Member("c", 0, 1), Secrets(["0" * 64]), False, Limits())
    everything = ALL_KEYS.pack()
    for method in REDACTED_CALLS:
        seen = {name: access.admit(Caller("?", user=name), method, everything) for name in users}
        assert KeyVisibility.unpack(seen["app"]) == KeyVisibility((b"app/", b"\xff"))
        assert KeyVisibility.unpack(seen["root"]) == KeyVisibility.unpack(seen["all"]) == ALL_KEYS
    for flags in (WITHOUT_SIZES, BRIEF, WITHOUT_SIZES + BRIEF):
        assert access.admit(Caller("?", user="app"), "kv.status", flags) == flags + seen["app"]
        assert access.admit(Caller("?", user="app"), "ctl.status", flags) == seen["app"]
    accounts[0] = Accounts(users=users, enabled=False)
    assert access.admit(Caller("?", user="app"), "kv.status", APP.pack()) == everything


@in_world(groups=(1,), controllers=1)
async def test_reasons_in_the_history_and_the_status_name_no_keys_of_others(world):
    """A shard with sequential keys is split above the largest one, and the history says so."""
    server = world.of(0)[0].controller
    await world.controller.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode="on")), 5.0)
    act = pb.Act(num=server.machine.config.num, reason=f"keys above {quote_key(b'crm/ada')} go to group 1")
    act.split.shard, act.split.key = 1, b"\x01"
    asked = pb.AdminRequest(session=b"s" * 16, seq=1, issued_ms=server.replica.now_ms(), act=act)
    await server.replica.propose(asked.SerializeToString())
    accounts = Accounts(
        enabled=True, users={"root": User("root", Role.ADMIN), "app": User("app", Role.READ_ONLY, (b"app/",))}
    )
    access = AccessControl(lambda: accounts, Member("c", 0, 1), Secrets(["0" * 64]), False, Limits())
    # A caller cannot choose its own visibility.
    reasons, request = {}, pb.ChangesRequest(sight=[b""]).SerializeToString()
    for user in accounts.users:
        asked = access.admit(Caller("?", user=user), "ctl.changes", request)
        _, body = parse_reply(await server.handle("ctl.changes", asked))
        reasons[user] = pb.ChangesReply.FromString(body).changes[-1].reason
        _, body = parse_reply(
            await server.handle("ctl.status", access.admit(Caller("?", user=user), "ctl.status", b""))
        )
        assert json.loads(body)["auto"]["done"][-1]["reason"] == reasons[user]
    assert reasons == {"root": "keys above 'crm/ada' go to group 1", "app": "keys above a key go to group 1"}


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_a_group_gives_users_no_exact_count_of_all_operations(world):
    await world.clerk().put(b"crm/ada", b"1")
    group = (await world.leader(1)).group
    assert (group.status(visibility=ALL_KEYS).operations, group.status(visibility=APP).operations) == (
        1,
        0,
    )


def test_shards_within_the_prefix_are_exact_and_others_are_rounded():
    for start, end in ((b"app/", b"app0"), (b"app/a", b"app/b")):
        assert APP.redact_shard(start, end, ROW) == ROW
    for start, end in ((b"", b""), (b"app/", b""), (b"app/", b"b"), (b"crm/", b"crm0")):
        rounded = ShardStatus(state="SERVING", keys=2000, bytes=100_000, reads=4300, writes=0)
        assert APP.redact_shard(start, end, ROW) == rounded
        assert ALL_KEYS.redact_shard(start, end, ROW) == ROW
    assert (APP.round_counter(1241), ALL_KEYS.round_counter(1241)) == (1200, 1241)


@pytest.mark.parametrize("key", [b"crm/ada@example.org", b"it's", b"\"'", b"\xff\x00x", b"k" * 5000])
def test_messages_name_only_keys_of_the_user(key):
    reported = (
        "{} in shard 3 of group 1 is a hot key: it has most of the shard's load, which the users' clients make"
    )
    assert APP.redact(reported.format(quote_key(key))) == reported.format("a key")
    assert ALL_KEYS.redact(reported.format(quote_key(key))) == reported.format(quote_key(key))
    assert APP.redact(reported.format(quote_key(b"app/" + key))) == reported.format(quote_key(b"app/" + key))
    assert APP.redact_undecided(Undecided(key="crm/1", count=1)).key != "crm/1"
    assert APP.redact_undecided(Undecided(key="app/1", count=1)).key == "app/1"


def test_the_page_shows_no_keys_of_others():
    group = {"shards": {"1": ROW.as_json()}, "undecided": {"key": "crm/1", "count": 1}}
    auto = {
        "done": [],
        "would": f"split at {quote_key(b'crm/2')}",
        "notes": [f"{quote_key(b'crm/3')} is a hot key"],
    }
    overview = overview_of(Config(), {"c:1": {"auto": auto}, "c:2": None}, {1: {"g:1": group, "g:2": None}})
    loads = {1: Load(1, 1234, 98_765)}
    assert filter_for_user(overview, loads, ALL_KEYS) == (overview, loads)
    shown_to_app, about = filter_for_user(overview, loads, APP)
    assert "crm/" in repr(overview) and "crm/" not in repr(shown_to_app)
    assert "1234" not in repr((shown_to_app, about)) and about[1].keys == 2000


def test_the_heat_map_has_rows_only_for_keys_that_the_user_may_see():
    rows, works = [b"", b"app/m", b"app0", b"crm/a", b"d", b"secret"], [[1.0, 2.0, 4.0, 8.0, 16.0, 32.0]]
    assert ALL_KEYS.redact_heat(rows, works, []) == (rows, works)
    assert APP.redact_heat(rows, works, [b"d"]) == ([b"", b"app/m", b"app0", b"d"], [[1.0, 2.0, 12.0, 48.0]])
    assert APP.redact_heat(rows, works, []) == ([b"", b"app/m", b"app0"], [[1.0, 2.0, 60.0]])


def test_a_user_may_scan_all_of_a_prefix_that_ends_with_the_last_byte():
    for prefix, end in ((b"\xff", b""), (b"\xff\xff", b""), (b"a\xff", b"b")):
        user = User("last", Role.READ_ONLY, (prefix,))
        assert user.may_scan(prefix, end) and user.may_scan(prefix + b"x", end or b"\xff\xff\xff")
        assert not user.may_scan(prefix[:-1], end)
    assert not User("a", Role.READ_ONLY, (b"a\xff",)).may_scan(b"a\xff", b"")


def test_only_a_restricted_user_loses_the_key_of_an_undecided_transaction_and_only_if_there_is_one():
    foreign = Undecided(count=1, key="other/k")
    assert APP.redact_undecided(foreign).key == "(of another user)"
    assert ALL_KEYS.redact_undecided(foreign) == foreign
    assert APP.redact_undecided(Undecided()) == Undecided()


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_a_user_sees_only_its_own_part_of_the_retention_rule(world):
    rule = pb.Retention(prefixes=[b"app/cfg/", b"crm/"], minutes=5, max_bytes=10**6)
    await world.controller.admin(pb.AdminRequest(retain=rule), 5.0)
    await world.join(2)  # A join repeats the rule.

    async def call(prefixes, method, request):
        accounts = Accounts(enabled=True, users={"app": User("app", Role.READ_ONLY, prefixes)})
        access = AccessControl(lambda: accounts, Member("c", 0, 1), Secrets(["0" * 64]), False, Limits())
        payload = access.admit(Caller("?", user="app"), method, request.SerializeToString())
        return parse_reply(await world.of(0)[0].controller.handle(method, payload))[1]

    for own, visible in [
        ((), [b"app/cfg/", b"crm/"]),
        ((b"app/",), [b"app/cfg/"]),
        ((b"crm/eu/", b"x"), [b"crm/eu/"]),
        ((b"x",), []),
    ]:
        config = pb.Config.FromString(await call(own, "ctl.query", pb.QueryRequest(latest=True, sight=[b""])))
        changes = pb.ChangesReply.FromString(await call(own, "ctl.changes", pb.ChangesRequest())).changes
        rules = [each.retention for each in (config, *changes) if each.HasField("retention")]
        assert [list(each.prefixes) for each in rules] == [visible] * 3
    assert retention_in(config).describe_keys() == "no changes of your keys are retained"
    forwarded = await call((), "ctl.query", pb.QueryRequest(latest=True, sight=[b"app/"]))
    assert b"crm/" not in forwarded
