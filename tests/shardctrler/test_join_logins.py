"""As the help of `admin join` says, a group that rejects the login cannot join, but an unreachable one can."""

from unittest import mock

import pytest

from shardkv.wire.calls import HandshakeFailed, Unreachable
from shardkv_ops.process.cluster_wide import preflight
from tests.sim.environment.network import SimDialer
from tests.sim.workloads.console import Console
from tests.sim.world import in_world


@pytest.mark.parametrize(("failure", "can_join"), [(HandshakeFailed, False), (Unreachable, True)])
@in_world(groups=(1,), controllers=1, replicas=1, shards=2)
async def test_a_failed_login_prevents_a_join_but_a_failed_connection_does_not(
    world, *, monkeypatch, failure, can_join
):
    server = world.of(0)[0].server
    dialer = SimDialer(world.network, "guards:1")
    server.host.preflight = preflight.PreflightChecks(server, dialer, world.overview).check
    monkeypatch.setattr(preflight, "request_status", mock.AsyncMock(side_effect=failure("new:1 fails")))
    done = await Console(world).type("admin", "join", "2", "new:1")
    assert (done.exit_code == 0) == can_join, done.output
    assert ("--secret-file" in done.output) != can_join
    assert (2 in server.machine.config.groups) == can_join
