"""Which requests to change the members or the leader are accepted, and what is checked at new members first."""

import asyncio
import json
from dataclasses import replace
from unittest.mock import create_autospec

import pytest

from shardkv.raft import errors, service
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.message_checks import MAX_MEMBERS
from shardkv.raft.protocol.messages import MAX_NODE, TimeoutNow
from shardkv.raft.replica import MAX_APPLY_LAG_ENTRIES
from shardkv.wire.calls import Code, Unreachable, ok_reply, parse_reply, reject
from shardkv.wire.rpc.status import supported_level
from tests.doubles import dialer_double, replica_double
from tests.raft.protocol.bare import Core
from tests.raft.scripted_replica import as_leader
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run

VOTER = {1: "n1:1"}
LEARNER = {2: "n2:1"}
NEWCOMER = {3: "n3:1"}
CURRENT = Membership(
    frozenset(VOTER), learners=frozenset(LEARNER), addresses=VOTER | LEARNER, incarnations={1: 0xA, 2: 0xB}
)


@pytest.fixture
def reconfigure(monkeypatch):
    """Replaces the change itself. Every new voter catches up at once."""

    async def promote(replica, voters, learners, disks, made_for, check_promotion):
        await check_promotion(voters.keys() - CURRENT.voters)

    double = create_autospec(service.reconfigure, side_effect=promote)
    monkeypatch.setattr(service, "reconfigure", double)
    return double


def status(**fields) -> bytes:
    return ok_reply(json.dumps(fields).encode())


def dialer_for(reply: bytes | None, gid: int = 1):
    """All processes give this reply to a status request, or none."""

    async def call(address, method, payload, timeout):
        assert method == ("kv.status" if gid else "ctl.status")
        if reply is None:
            raise Unreachable("it is down", was_sent=False)
        return reply

    return dialer_double(call)


def change(fields, reply=None, level=0, gid=1, is_leader=True, current=CURRENT) -> tuple[Code, bytes]:
    """Send a request, and turn the handler's errors into codes as a server does."""
    replica = replica_double(core=Core(voters=current), is_leader=is_leader)
    payload = json.dumps(fields).encode()
    handling = service.change_members(replica, payload, dialer_for(reply, gid), gid, lambda: level)
    try:
        return parse_reply(run(handling))
    except errors.RaftError as error:
        return parse_reply(service.reply_for_error(error, replica))
    except ValueError as error:
        return Code.BAD_REQUEST, str(error).encode()


def voters_up_to(last: int) -> dict[int, str]:
    return {node: f"n{node}:1" for node in range(1, last + 1)}


@pytest.mark.parametrize(
    ("fields", "phrase"),
    [
        ([], b'"voters"'),
        ({}, b'"voters"'),
        ({"voters": {1: 5}}, b"to addresses"),
        ({"voters": VOTER, "learners": []}, b"to addresses"),
        ({"voters": voters_up_to(MAX_MEMBERS + 1)}, b"at most"),
        ({"voters": {0: "n1:1"}}, b"from 1 to"),
        ({"voters": {MAX_NODE + 1: "n1:1"}}, b"from 1 to"),
        ({"voters": VOTER, "learners": VOTER}, b"both a voter and a learner"),
        ({"voters": {1: "tcp:n1:1"}}, b"tcp:n1:1"),
        ({"voters": VOTER, "disks": []}, b"to disks"),
        ({"voters": VOTER, "disks": {1: "0"}}, b"64 bits"),
        ({"voters": VOTER, "disks": {1: f"{1 << 64:x}"}}, b"64 bits"),
        ({"voters": VOTER, "disks": {2: "b"}}, b"only name members"),
        ({"voters": VOTER, "disks": {2: "ask"}}, b"not host:port"),
        ({"voters": VOTER, "made_for": {}}, b'"voters"'),
    ],
)
def test_a_malformed_request_changes_nothing(reconfigure, fields, phrase):
    code, reason = change(fields)
    assert code is Code.BAD_REQUEST
    assert phrase in reason
    reconfigure.assert_not_called()


@pytest.mark.parametrize(
    "fields",
    [
        {"voters": voters_up_to(MAX_MEMBERS)},
        {"voters": {MAX_NODE: "n1:1"}},
        {"voters": VOTER, "learners": LEARNER, "disks": {1: "1", 2: "f" * 16}},
    ],
)
def test_a_request_at_the_limits_is_accepted(reconfigure, fields):
    assert change(fields) == (Code.OK, CURRENT.encode())
    reconfigure.assert_awaited_once()


def test_a_mistyped_address_that_the_group_already_has_does_not_block_a_change(reconfigure):
    mistyped = {1: "tcp:n1:1"}
    code, _ = change({"voters": mistyped}, current=replace(CURRENT, addresses=mistyped | LEARNER))
    assert code is Code.OK


def test_a_change_is_made_for_the_membership_that_the_caller_has_seen(reconfigure):
    change({"voters": VOTER, "made_for": {"voters": VOTER, "learners": LEARNER, "disks": {1: "a", 2: "b"}}})
    assert CURRENT in reconfigure.call_args.args


def test_a_change_that_takes_too_long_can_be_continued(reconfigure):
    async def take_too_long(*arguments):
        await asyncio.sleep(service.CHANGE_TIMEOUT_SECONDS + 1)

    reconfigure.side_effect = take_too_long
    code, reason = change({"voters": VOTER})
    assert code is Code.BUSY
    assert b"try again" in reason


# ---- Checking new members


@pytest.mark.parametrize("gid", [0, 1])
@pytest.mark.parametrize("members", [{"voters": VOTER | NEWCOMER}, {"voters": VOTER, "learners": NEWCOMER}])
def test_the_leader_queries_the_incarnations_that_the_caller_could_not(reconfigure, members, gid):
    reply = status(gid=gid, replica=3, disks={"incarnation": "c"})
    change(members | {"disks": {1: "a", 3: "ask"}}, reply, gid=gid)
    assert {1: 0xA, 3: 0xC} in reconfigure.call_args.args


@pytest.mark.parametrize(
    ("reply", "phrase"),
    [
        (None, b"no process replies at n3:1"),
        (reject(Code.DENIED, "wrong secret"), b"n3:1 rejected"),
        (status(gid=2, replica=3), b"is not replica 3 of this group"),
        (status(gid=1, replica=4), b"is not replica 3 of this group"),
    ],
)
def test_an_incarnation_is_taken_only_from_the_replica_itself(reconfigure, reply, phrase):
    code, reason = change({"voters": VOTER | NEWCOMER, "disks": {3: "ask"}}, reply)
    assert code is Code.BAD_REQUEST
    assert phrase in reason


@pytest.mark.costly
@pytest.mark.parametrize(
    ("fields", "if_old", "if_unreachable"),
    [
        ({"learners": LEARNER}, Code.OK, Code.OK),
        ({"learners": LEARNER, "disks": {2: "b"}}, Code.OK, Code.OK),
        ({"learners": LEARNER, "disks": {2: "c"}}, Code.BAD_REQUEST, Code.BUSY),
        ({"learners": NEWCOMER}, Code.BAD_REQUEST, Code.OK),
        ({"learners": NEWCOMER, "disks": {3: "c"}}, Code.BAD_REQUEST, Code.BUSY),
        ({"voters": VOTER | LEARNER}, Code.BAD_REQUEST, Code.BUSY),
    ],
)
def test_only_new_and_promoted_members_must_know_the_level(reconfigure, fields, if_old, if_unreachable):
    fields = {"voters": VOTER} | fields
    assert change(fields, status(knows_level=2), level=2)[0] is Code.OK
    assert change(fields, status(knows_level=1), level=2)[0] is if_old
    assert change(fields, None, level=2)[0] is if_unreachable
    assert change(fields, None, level=0)[0] is Code.OK


def test_a_follower_redirects_the_caller_without_checking_new_members(reconfigure):
    change({"voters": VOTER, "learners": NEWCOMER}, status(knows_level=1), level=2, is_leader=False)
    reconfigure.assert_awaited_once()  # The real one raises NotLeader.


@pytest.mark.parametrize(("excess", "code"), [(0, Code.OK), (1, Code.BUSY)])
def test_a_learner_is_promoted_only_once_it_has_applied_most_of_its_log(reconfigure, excess, code):
    reply = status(knows_level=1, applied_index=7, commit_index=7 + MAX_APPLY_LAG_ENTRIES + excess)
    assert change({"voters": VOTER | LEARNER}, reply, level=1)[0] is code


@pytest.mark.parametrize("gid", [0, 1])
@pytest.mark.parametrize(("reply", "level"), [(status(knows_level=3), 3), (None, None)])
def test_the_supported_level_is_unknown_without_a_status(gid, reply, level):
    assert run(supported_level(dialer_for(reply, gid), gid, "n3:1")) == level


# ---- Leadership transfer


@pytest.mark.parametrize(
    ("payload", "code", "transferees"),
    [(b"", Code.OK, [2]), (b"3", Code.OK, [3]), (b"9", Code.BAD_REQUEST, [])],
)
@in_virtual_time
async def test_the_leadership_goes_to_the_named_voter_or_else_to_the_best(payload, code, transferees):
    async with as_leader() as script:
        assert parse_reply(service.transfer_leader(script.replica, payload))[0] is code
        await asyncio.sleep(0)
        assert [peer for peer in (2, 3) if script.take(TimeoutNow, peer)] == transferees
