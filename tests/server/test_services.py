"""A service needs only its own class, a line in `GroupServer.services`, and a row in the table of calls."""

import json
from unittest import mock

import pytest

from shardkv.server.group import GroupServer
from shardkv.server.reports.status_order import KEY_ORDER
from shardkv.server.service import Service
from shardkv.wire import calls
from shardkv.wire.calls import Call, Code, NotInTable, Permission, ServerKind, ok_reply, parse_reply
from shardkv.wire.status import ReplicaStatus
from tests.sim.world import in_world

ONE_REPLICA = {"groups": (1,), "controllers": 1, "replicas": 1}
WITH_ECHO = (*calls.TABLE, Call("kv.echo", ServerKind.GROUP, Permission.READ))


class EchoService(Service):
    def __init__(self, method="kv.echo"):
        self.method, self.echoes, self.is_stopped = method, 0, False

    def handlers(self):
        return {self.method: self._on_echo}

    def status(self, request):
        return ReplicaStatus(echoes=self.echoes)

    async def stop(self):
        self.is_stopped = True

    async def _on_echo(self, payload):
        if not payload:
            raise ValueError("there is nothing to echo")
        self.echoes += 1
        return ok_reply(payload)


def listing(service):
    """Act as if the list in `GroupServer.__init__` began with this service."""

    def set_services(server, services):
        vars(server)["services"] = [service, *services]

    services = property(lambda server: vars(server)["services"], set_services)
    return mock.patch.object(GroupServer, "services", services, create=True)


def test_a_listed_service_is_called_reported_and_stopped():
    echo = EchoService()

    @in_world(**ONE_REPLICA)
    async def scenario(world):
        process = await world.leader(1)

        async def call(method, payload):
            return parse_reply(await process.group.handle(method, payload))

        assert await call("kv.echo", b"hello") == (Code.OK, b"hello")
        assert await call("kv.echo", b"") == (Code.BAD_REQUEST, b"malformed request: there is nothing to echo")
        _, status = await call("kv.status", b"")
        assert list(json.loads(status).items())[-1] == ("echoes", 1)
        assert not echo.is_stopped
        await process.group.stop()
        assert echo.is_stopped

    with listing(echo), mock.patch.object(calls, "TABLE", WITH_ECHO):
        scenario()


@pytest.mark.parametrize(
    ("method", "error", "message"),
    [("kv.echo", NotInTable, "not in both"), ("kv.watch", AssertionError, "two services handle")],
)
def test_a_server_does_not_start_with_a_call_that_has_no_permission_or_two_handlers(method, error, message):
    @in_world(**ONE_REPLICA)
    async def scenario(world):
        pass

    with listing(EchoService(method)), pytest.raises(error, match=message):
        scenario()


@in_world(**ONE_REPLICA)
async def test_the_order_of_the_status_does_not_depend_on_the_order_of_the_services(world):
    server = (await world.leader(1)).group
    keys = list(server.status().as_json())
    with mock.patch.object(server, "services", server.services[::-1]):
        assert list(server.status().as_json()) == keys
    expected = [key for key in KEY_ORDER[KEY_ORDER.index("gid") :] if key != "floor_obstacles"]  # It has none.
    assert keys[keys.index("gid") :] == expected


@in_world(**ONE_REPLICA)
async def test_a_malformed_write_is_logged_but_the_empty_one_of_a_proxy_is_not(world):
    server = world.of(1)[0].group
    for payload, warnings in (b"", 0), (b"x", 1):
        with mock.patch("shardkv.server.group.log") as log:
            assert parse_reply(await server.handle("kv.write", payload))[0] is Code.BAD_REQUEST
        assert log.warning.call_count == warnings
