"""A host name for several machines works while any one of them does, whichever the resolver lists first."""

import asyncio
import socket
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from random import Random

import pytest

from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, ControllerClient
from shardkv.wire.calls import NOT_A_CONTROLLER, WRONG_LOGIN, Code, HandshakeFailed, Unreachable, reject
from shardkv.wire.rpc import blocking_stream, candidates, dialer
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.security.auth import Login, Member, NodeName, Operator
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import Tls
from shardkv_ops.node.checks import check_join
from shardkv_ops.node.founding import NodeUnreachable, found_cluster
from shardkv_ops.observe.collecting.consistency_check import check_controllers
from shardkv_ops.process.certificates import Authority
from shardkv_ops.process.directory.identity import CannotStart
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire.streams import SECRET, TOKEN, USERS, A, run_scenario
from tests.wire.untracked import untracked_stream

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on loopback")

NAME = "nodes.invalid"
USER = Login("app", TOKEN)
OK = b"\0"
SILENT = ["drops packets", "is paused"]
FAULTS = [*SILENT, "refuses", "hangs up", "has other credentials", "has another cluster"]


class Machine:
    """A server at one address of the name, which gives the same reply to all calls."""

    def __init__(self, kind, tls):
        self.streams, self.calls = [], 0
        self.reply = kind if isinstance(kind, bytes) else OK
        is_foreign = kind == "has other credentials"
        self._hangs_up = kind == "hangs up"
        self._authenticator = Authenticator(
            Member("other", 1, 1) if kind == "has another cluster" else A,
            Secrets(["another secret" if is_foreign else SECRET]),
            (),
            {}.get if is_foreign else USERS.get,
            lambda: (tls.certificate_hash(),),
        )

    def accept(self):
        async def handle(method, payload):
            self.calls += 1
            return self.reply

        if self._hangs_up:
            return HangingUp()
        self.streams.append(untracked_stream(self._authenticator, handle, lambda *_: None))
        return self.streams[-1]

    def fall_silent(self):
        for stream in self.streams:
            stream.stop_keepalive()
            stream._transport.pause_reading()

    def disconnect(self):
        for stream in self.streams:
            stream.abort()


class HangingUp(asyncio.Protocol):
    def connection_made(self, transport):
        transport.close()


class Name:
    """The name's machines, in the resolver's order, and a dialer."""

    def __init__(self, stack, login, tls):
        self._stack, self.port, self.ips, self.machines = stack, 0, [], []
        self.dialer = TcpDialer("c", tls, login)

    @property
    def address(self):
        return f"{NAME}:{self.port}"

    async def add(self, kind, tls=None, ip=None):
        ip = ip or f"127.0.62.{len(self.ips) + 1}"
        listener = self._stack.enter_context(socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET))
        listener.bind((ip, self.port))
        self.port, machine = listener.getsockname()[1], Machine(kind, tls)
        self.ips.append(ip)
        self.machines.append(machine)
        machine.listener = listener
        if kind == "drops packets":  # The kernel ignores connections while the backlog is full.
            listener.listen(0)
            self._stack.enter_context(socket.create_connection((ip, self.port)))
        elif kind == "is paused":
            listener.listen()
        elif kind != "refuses":
            loop, context = asyncio.get_running_loop(), tls and tls.server()
            self._stack.callback((await loop.create_server(machine.accept, sock=listener, ssl=context)).close)
            self._stack.callback(machine.disconnect)

    async def call(self):
        return await self.dialer.call(self.address, "echo", b"", 10.0)

    async def call_controller(self, client=None, timeout=10.0):
        client = client or ControllerClient([self.address], self.dialer, Random(1))
        return await client.call("ctl.query", pb.QueryRequest(), timeout)


@asynccontextmanager
async def name_of(*kinds, login=USER, tls=None, server_tls=None):
    async def resolve(host):
        return list(name.ips) if host == NAME else [host]

    async with AsyncExitStack() as stack:
        name = Name(stack, login, tls)
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(dialer, "resolve", resolve)
        for kind in kinds:
            await name.add(kind, server_tls)
        try:
            yield name
        finally:
            await name.dialer.close()
    assert not [task for task in asyncio.all_tasks() if "Connection." in repr(task.get_coro())]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """The certificates of a client, of a server for the name, and of a server for its addresses only."""
    authority = Authority(tmp_path_factory.mktemp("ca"))
    authority.ensure()
    paths = [authority.directory / name for name in ("app", "named", "unnamed")]
    authority.for_user("app", paths[0])
    authority.for_process(NodeName("c", 1, 1), [NAME], paths[1])
    authority.for_process(NodeName("c", 1, 1), ["127.0.62.1", "127.0.62.2"], paths[2])
    return [Tls(Path(f"{path}.pem"), Path(f"{path}.key"), authority.certificate) for path in paths]


@pytest.fixture
def one_at_a_time(monkeypatch):
    """Begin an attempt only when the previous one has failed, so that a busy machine changes no count."""
    monkeypatch.setattr(candidates, "STAGGER_SECONDS", 60.0)


@pytest.mark.costly
@pytest.mark.parametrize("security", ["token", "secret", "TLS"])
@pytest.mark.parametrize("fault", FAULTS)
def test_the_first_call_and_a_blocking_one_reach_the_machine_that_works(fault, security, certificates):
    tls, server_tls, _ = certificates if security == "TLS" else [None] * 3
    login = Operator(SECRET) if security == "secret" else USER

    async def scenario():
        async with name_of(fault, "works", login=login, tls=tls, server_tls=server_tls) as name:
            assert await name.call() == OK
            blocking = await name.dialer.open_blocking(name.address)
            assert await asyncio.to_thread(blocking.call, b"echo", b"", time.monotonic() + 10) == OK
            blocking.disown()
            assert [machine.calls for machine in name.machines] == [0, 2]

    run_scenario(scenario)


@run_with(run_scenario)
async def test_each_certificate_is_checked_against_the_name(*, certificates):
    client, named, unnamed = certificates

    async with name_of("works", "works", tls=client, server_tls=unnamed) as name:
        with pytest.raises(HandshakeFailed, match=NAME):
            await name.call()
        with pytest.raises(HandshakeFailed, match="mismatch"):
            await name.dialer.call(name.dialer.candidates(name.address)[0], "echo", b"", 10.0)
        await name.add("works", named)
        await asyncio.sleep(dialer.RETRY_SECONDS)
        assert await name.call() == OK
        assert [machine.calls for machine in name.machines] == [0, 0, 1]


@run_with(run_scenario)
async def test_a_close_right_after_the_tls_handshake_casts_doubt_on_our_certificate(*, certificates):
    client, named, _ = certificates

    async with name_of("hangs up", tls=client, server_tls=named) as name:
        with pytest.raises(HandshakeFailed, match=dialer.SUSPECT_CERTIFICATE):
            await name.call()


@pytest.mark.costly
@run_with(run_scenario)
async def test_a_silent_machine_does_not_hide_why_the_others_fail(*, certificates):
    client, _, unnamed = certificates

    async with name_of("drops packets", "works", tls=client, server_tls=unnamed) as name:
        with pytest.raises(HandshakeFailed, match="mismatch"):
            await name.call()


@pytest.mark.costly
@pytest.mark.parametrize("ips", [("::1", "127.0.62.1"), ("127.0.62.1", "::1")])
def test_one_family_stands_in_for_the_other(ips):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("not applicable: this machine has no IPv6")

    async def scenario():
        async with name_of() as name:
            await name.add("drops packets", ip=ips[0])
            await name.add("works", ip=ips[1])
            assert await name.call() == OK

    run_scenario(scenario)


def test_the_families_alternate_and_a_machine_with_both_counts_once():
    ordered = candidates.interleaved("n:1", ["::1", "::2", "::3", "10.0.0.1"])
    assert [each.ip for each in ordered] == ["::1", "10.0.0.1", "::2", "::3"]
    assert [candidates.count_machines(ordered[:count]) for count in range(5)] == [0, 1, 1, 2, 3]


@pytest.mark.usefixtures("one_at_a_time")
@run_with(run_scenario)
async def test_a_healthy_name_costs_one_connection_and_a_broken_stream_moves_on():
    async with name_of("works", "works", "works") as name:
        assert await name.call() == OK
        assert [len(machine.streams) for machine in name.machines] == [1, 0, 0]
        name.machines[0].disconnect()
        with pytest.raises(Unreachable):
            await name.call()
        await asyncio.sleep(dialer.RETRY_SECONDS)
        assert await name.call() == OK
        assert [len(machine.streams) for machine in name.machines] == [1, 1, 0]


def test_a_call_is_sent_once_and_the_losers_are_closed(monkeypatch):
    monkeypatch.setattr(candidates, "STAGGER_SECONDS", 0.0)

    async def scenario():
        async with name_of(*["works"] * 5) as name:
            assert await name.call() == OK
            await eventually(
                lambda: sum(s.is_open for each in name.machines for s in each.streams) == 1, seconds=30
            )
            assert sum(machine.calls for machine in name.machines) == 1

    run_scenario(scenario)


@run_with(run_scenario)
async def test_the_connection_to_a_paused_machine_is_closed_once_another_has_won():
    async with name_of("is paused", "works") as name:
        await name.call()
        reader, writer = await asyncio.open_connection(sock=name.machines[0].listener.accept()[0])
        with closing(writer), suppress(ConnectionResetError):
            await asyncio.wait_for(reader.read(), 10.0)  # This reads up to the end of the stream.


@run_with(run_scenario)
async def test_a_call_that_waits_for_a_race_is_known_to_be_unsent():
    async with name_of(*SILENT) as name:
        with pytest.raises(Unreachable) as raised:
            await name.dialer.call(name.address, "echo", b"", 0.15)
        assert not raised.value.was_sent


@pytest.mark.usefixtures("one_at_a_time")
@pytest.mark.parametrize(("login", "logins"), [(Login("app", "wrong"), [2, 1]), (Operator("wrong"), [1, 1])])
@run_with(run_scenario)
async def test_a_wrong_login_is_final_once_a_second_machine_denies_it(*, login, logins):
    async with name_of(*["works"] * 6, login=login) as name:
        with pytest.raises(AccessDenied, match=r"wrong token|secret file"):
            await name.call_controller()
        assert [len(machine.streams) for machine in name.machines] == [*logins, 0, 0, 0, 0]


@pytest.mark.costly
@run_with(run_scenario)
async def test_a_wrong_token_is_reported_although_no_second_machine_replies():
    async with name_of("drops packets", "works", login=Login("app", "wrong")) as name:
        assert await name.call() == reject(Code.DENIED, WRONG_LOGIN)
        assert len(name.machines[1].streams) == 2, "one address costs two logins as well"


USELESS = {
    "not founded": reject(Code.RETRY, "no cluster yet"),
    "no leader": reject(Code.NOT_LEADER),
    "a group": reject(Code.BAD_REQUEST, NOT_A_CONTROLLER),
    "a dead controller": None,
}


@pytest.mark.costly
@pytest.mark.usefixtures("one_at_a_time")
@pytest.mark.parametrize("reply", USELESS.values(), ids=USELESS)
@run_with(run_scenario)
async def test_the_controllers_are_found_behind_a_useless_machine_and_a_foreign_one(*, reply):
    async with name_of("works", "has other credentials", "refuses", "works") as name:
        name.machines[0].reply = reply or reject(Code.NOT_LEADER, f"{name.ips[2]}:{name.port}")
        assert await name.call_controller() == b""
        assert name.machines[0].calls and name.machines[3].calls == 1


@pytest.mark.usefixtures("one_at_a_time")
def test_a_denial_by_the_machines_behind_a_useless_one_is_final():
    denial = reject(Code.DENIED, "only for admins")

    async def scenario():
        async with name_of(USELESS["no leader"], denial, denial) as name:
            with pytest.raises(AccessDenied, match="only for admins"):
                await name.call_controller()

    run_scenario(scenario)


@pytest.mark.costly
@pytest.mark.usefixtures("one_at_a_time")
@run_with(run_scenario)
async def test_a_call_to_the_controllers_leaves_a_machine_that_falls_silent():
    async with name_of("works", "works") as name:
        client = ControllerClient([name.address], name.dialer, Random(1))
        await name.call_controller(client)
        name.machines[0].fall_silent()
        await name.call_controller(client)
        assert [machine.calls for machine in name.machines] == [1, 1]


def test_a_machine_that_is_added_to_the_name_is_found(monkeypatch):
    monkeypatch.setattr(dialer, "LOOKUP_SECONDS", 0.0)

    async def scenario():
        async with name_of(USELESS["not founded"]) as name:
            await name.call()
            await name.add("works")
            assert await name.call_controller() == b""

    run_scenario(scenario)


@pytest.mark.costly
@pytest.mark.usefixtures("one_at_a_time")
@run_with(run_scenario)
async def test_the_controllers_are_checked_behind_a_useless_machine():
    digest = OK + b'{"index": 7, "digest": "00", "members": ["%s"]}'

    async with name_of(USELESS["not founded"], "has other credentials", "works") as name:
        member = f"{name.ips[2]}:{name.port}"
        name.machines[2].reply = digest % member.encode()
        assert list((await check_controllers(name.dialer, [name.address])).replicas) == [member]


@run_with(run_scenario)
async def test_a_node_gives_up_only_if_most_machines_of_the_name_reject_it():
    foreign, login = "has other credentials", Operator(SECRET)
    async with name_of(foreign, "refuses", "refuses", login=login) as name:
        await check_join(name.dialer, [name.address])
    async with name_of(foreign, foreign, "refuses", login=login) as name:
        with pytest.raises(CannotStart, match="reject each other"):
            await check_join(name.dialer, [name.address])


def test_an_unfinished_founding_does_not_start_while_a_founder_behind_the_name_is_missing():
    founders = [nodes_pb2.Node(id=number) for number in (1, 2)]
    info = nodes_pb2.NodeInfo(founding={"id": 1, "nodes": founders}, heartbeat={"node": founders[0]})

    async def scenario():
        async with name_of(OK + info.SerializeToString(), "refuses") as name:
            with pytest.raises(NodeUnreachable, match="every node must reply"):
                await found_cluster(name.dialer, [name.address], "c", Random(1))

    run_scenario(scenario)


@run_with(run_scenario)
async def test_no_text_is_taken_for_a_candidate():
    async with name_of("works", "works") as name:
        with pytest.raises(Unreachable, match="is not host:port"):
            await name.dialer.call(f"{name.address} ({name.ips[0]})", "echo", b"", 10.0)


@run_with(run_scenario)
async def test_a_blocking_stream_resolves_the_name_itself_if_no_call_has_chosen_a_machine(*, monkeypatch):
    async with name_of("works") as name:

        async def resolve(host):
            return name.ips if host == NAME else []

        monkeypatch.setattr(blocking_stream, "resolve", resolve)
        (await name.dialer.open_blocking(name.address)).disown()
        assert len(name.machines[0].streams) == 1
