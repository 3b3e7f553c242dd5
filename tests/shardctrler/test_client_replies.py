"""Tests which controllers a client tries, and what it makes of their replies."""

from random import Random

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.codec import config_to_pb
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.rpc.candidates import Candidate
from shardkv.wire.status import ReplicaStatus
from tests.doubles.dialling import Scripted, gone
from tests.sim.loop import run

CONFIG = ok_reply(config_to_pb(Config()).SerializeToString())


class Resolving(Scripted):
    """A scripted dialer for which each name has three machines."""

    def __init__(self, script):
        super().__init__(script)
        self.adopted = []  # The addresses whose cluster the dialer has accepted as its own.

    def candidates(self, address):
        return [Candidate(address, f"127.0.0.{n}") for n in (1, 2, 3)]

    def adopt_founding(self, address):
        self.adopted.append(address)


@pytest.mark.parametrize(("voters", "expanded"), [([], {"name:1"}), (["c:1"], {"name:1"}), (["name:1"], set())])
def test_each_machine_of_a_configured_name_is_tried_unless_a_controller_has_that_name(voters, expanded):
    dialer = Resolving(gone)
    client = ControllerClient(["name:1"], dialer, Random(1))
    client.address_list.update(voters, have_moved=False)
    client.address_list.add_hints(["hint:1"])
    with pytest.raises(ControllerUnavailable):
        run(client.query(None, 10))
    assert {each.address for each in dialer.asked if isinstance(each, Candidate)} == expanded


def test_an_address_from_a_hint_is_tried_once_all_current_ones_have_failed():
    dialer = Scripted(lambda address, *call: CONFIG if address == "hint:1" else gone(address, *call))
    client = ControllerClient(["c:1", "c:2", "c:3"], dialer, Random(1))
    client.address_list.add_hints(["hint:1"])
    run(client.query(None, 10))
    assert set(dialer.asked[:3]) == {"c:1", "c:2", "c:3"} and dialer.asked[-1] == "hint:1"


@pytest.mark.parametrize(("second", "is_denied"), [(Code.BUSY, False), (Code.DENIED, True)])
def test_a_denial_is_final_only_once_two_machines_of_a_name_agree(second, is_denied):
    replies = [reject(Code.BUSY, "later"), reject(second, "no"), reject(Code.DENIED, "no"), CONFIG]
    client = ControllerClient(["name:1"], Resolving(lambda *call: replies.pop(0)), Random(1))
    if is_denied:
        with pytest.raises(AccessDenied):
            run(client.query(None, 10))
    else:
        assert run(client.query(None, 10)).num == 0 and client.last_address == "name:1"


@pytest.mark.parametrize(
    ("changes", "is_adopted"), [({"num": 1}, True), ({"num": 1, "may_be_outdated": True}, False), ({}, False)]
)
def test_only_a_current_reply_decides_the_cluster(changes, is_adopted):
    reply = ok_reply(pb.ChangesReply(**changes).SerializeToString())
    dialer = Resolving(lambda address, method, payload: CONFIG if method == "ctl.query" else reply)
    client = ControllerClient(["c:1"], dialer, Random(1))
    run(client.changes(0, 0, 10))
    assert bool(dialer.adopted) == is_adopted
    run(client.query(None, 10))
    assert set(dialer.adopted) == {"c:1"}


@pytest.mark.parametrize(("hints", "known"), [(["d:1"], ("c:1", "d:1")), (["d:1", "no port"], ("c:1",))])
def test_a_replicas_list_of_controllers_is_ignored_if_it_is_malformed(hints, known):
    dialer = Scripted(lambda *call: ok_reply(ReplicaStatus(controllers=hints).encode()))
    client = ControllerClient(["c:1"], dialer, Random(1))
    run(client.discover(["g:1"]))
    assert client.address_list.with_fallbacks() == known
