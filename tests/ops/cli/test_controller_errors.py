"""When the controllers fail, a command's error says what they replied, and whether its change may happen."""

import asyncio
import json
from random import Random

import pytest
from click.testing import CliRunner

from shardkv.client import Unavailable
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import NOT_A_CONTROLLER, Code, Unreachable, ok_reply, reject
from shardkv_ops.cli.main import main
from tests.doubles.dialling import Scripted, gone
from tests.sim.loop import run
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

MAY_HAPPEN = "The change may have been made, or may still happen"
CHANGES = [
    "admin move 1 1",
    "admin auto off",
    "admin quota remove --prefix p",
    "admin user remove ada",
    "admin node groups 2",
    "admin access renew-secret",
]
READS = ["admin history", "admin node can-stop 10.0.0.1", "admin rebuild-map g:1"]


def silent(address, method, payload):
    raise Unreachable(f"{address}: no reply")


async def hangs(address, method, payload):
    await asyncio.Event().wait()


def garbles(address, method, payload):
    return b""


def stops(address, method, payload):
    return reject(Code.STOPPED, "the replica is stopping")


def without_leader(address, method, payload):
    return reject(Code.NOT_LEADER, "")


def loses_leadership(address, method, payload):
    return reject(Code.RETRY, "leadership was lost")


def is_a_group(address, method, payload):
    return reject(Code.BAD_REQUEST, NOT_A_CONTROLLER)


@pytest.fixture
def error_of(monkeypatch):
    """Run a command in virtual time against a scripted controller, and return its error message."""
    monkeypatch.setattr("shardkv_ops.cli.shared.session.run_async", lambda work: run(work()))
    monkeypatch.setenv("SHARDKV_CONTROLLERS", "c:1")

    def invoke(command, script):
        monkeypatch.setattr("shardkv_ops.cli.shared.session.TcpDialer", lambda **options: Scripted(script))
        result = CliRunner().invoke(main, [*command.split(), "--timeout", "2", "-o", "json"])
        error = json.loads(result.stdout)["error"]
        assert (result.exit_code, error["kind"]) == (3, "ControllerUnavailable"), result.output
        return error["message"]

    return invoke


@pytest.mark.costly
@pytest.mark.parametrize("command", CHANGES + READS)
def test_only_a_change_that_may_have_arrived_may_still_happen(error_of, command):
    for script in silent, hangs, garbles, stops, loses_leadership:
        assert (MAY_HAPPEN in error_of(command, script)) == (command in CHANGES)
    for script in gone, without_leader:
        assert MAY_HAPPEN not in error_of(command, script)


def test_a_change_may_still_happen_if_only_its_first_attempt_has_arrived(error_of):
    scripts = iter([silent, without_leader])
    assert MAY_HAPPEN in error_of("admin move 1 1", lambda *call: next(scripts, gone)(*call))


def test_a_confirmed_rebuild_may_still_happen():
    async def rebuild():
        await ControllerClient(["c:1"], Scripted(silent), Random(1)).rebuild(["g:1"], False, "plan", 2)

    with pytest.raises(ControllerUnavailable, match=MAY_HAPPEN):
        run(rebuild())


def has_no_changes(address, method, payload):
    return ok_reply(pb.ChangesReply().SerializeToString())


@pytest.mark.parametrize(
    ("command", "then", "beginning", "advice"),
    [
        (
            "admin move 1 1",
            without_leader,
            "configuration 7 is made, but no controller replied with",
            "majority",
        ),
        ("admin move 1 1", has_no_changes, "configuration 7 is made, but no controller sent", "majority"),
        ("admin move 1 1", gone, "configuration 7 is made, but no controller replied within", "Start"),
        ("admin auto off", gone, "the mode is now off, but no controller replied within", "Start"),
        ("admin auto", gone, "no controller replied within", "Start"),
    ],
)
def test_a_change_that_was_made_is_reported_if_the_controllers_fail_afterwards(
    error_of, command, then, beginning, advice
):
    first = {"ctl.admin": pb.AdminReply(num=7)}

    def script(address, method, payload):
        reply = first.pop(method, None)
        return then(address, method, payload) if reply is None else ok_reply(reply.SerializeToString())

    message = error_of(command, script)
    assert message.startswith(beginning) and advice in message and MAY_HAPPEN not in message


def test_controllers_that_reply_are_not_reported_as_stopped(error_of):
    message = error_of("admin history", without_leader)
    assert message.startswith("no controller replied with a result within ") and "(c:1: NOT_LEADER)" in message
    assert "majority" in message and "Start the controllers" not in message
    for script in gone, silent, is_a_group:
        message = error_of("admin history", script)
        assert message.startswith("no controller replied within ") and "Start the controllers" in message


def test_a_controller_that_replied_and_then_stopped_is_reported_as_stopped(error_of):
    scripts = iter([without_leader])
    message = error_of("admin history", lambda *call: next(scripts, gone)(*call))
    assert message.startswith("no controller replied within ") and "Start the controllers" in message


@pytest.mark.parametrize("other", [gone, is_a_group])
def test_one_controller_that_replies_is_enough(error_of, other):
    for replying in "c:1", "d:1":
        message = error_of(
            "admin history --controllers c:1,d:1",
            lambda address, *call, replying=replying: (without_leader if address == replying else other)(
                address, *call
            ),
        )
        assert message.startswith("no controller replied with a result")


@pytest.mark.costly
@in_world(groups=(1,), replicas=1)
async def test_a_clerk_and_status_report_that_the_controllers_have_no_leader(world):
    for process in world.of(0)[1:]:
        await world.crash(process)
    with pytest.raises(ControllerUnavailable):  # By now, a remaining leader has stepped down.
        await world.controller.query(None, 10)
    with pytest.raises(Unavailable, match=r"not sent: no controller replied with a result \(.*NOT_LEADER"):
        await world.clerk(3.0).get("k")
    error = json.loads((await Console(world).type("status", "--timeout", "2", "-o", "json")).stdout)["error"]
    assert error["kind"] == "Unreachable" and "no majority" in error["message"]


@pytest.mark.parametrize(("first", "is_repeated"), [(gone, True), (silent, False), (hangs, False)])
def test_an_expired_request_is_repeated_only_if_no_attempt_may_have_arrived(first, is_repeated):
    def reply(**fields):
        return lambda *_: ok_reply(pb.AdminReply(clock_ms=1 << 40, **fields).SerializeToString())

    scripts = iter([reply(num=1), first, reply(refusal="SessionExpired"), reply(num=2)])

    async def send_twice():
        client = ControllerClient(["c:1", "d:1"], Scripted(lambda *call: next(scripts)(*call)), Random(1))
        return [await client.admin(pb.AdminRequest(rebalance=pb.Rebalance()), 2) for _ in range(2)]

    if is_repeated:
        assert run(send_twice()) == [1, 2]
    else:
        with pytest.raises(AdminRefused) as refused:
            run(send_twice())
        assert refused.value.kind == "SessionExpired"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("options", "outage_seconds", "exit_code"), [((), 30, 0), (("--wait-timeout", "5"), 8, 3)]
)
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_wait_outlasts_the_controllers_until_its_own_timeout(
    world, *, options, outage_seconds, exit_code
):
    (controller,), (source,) = world.of(0), world.of(2)
    world.kill(source)
    command = ("admin", "leave", "2", "--force", "--wait", "--timeout", "1", *options)
    waiting = asyncio.ensure_future(Console(world).type(*command))
    await asyncio.sleep(3)
    world.kill(controller)
    await asyncio.sleep(outage_seconds)
    assert waiting.done() == bool(exit_code)
    await world.start_all()
    result = await waiting
    assert result.exit_code == exit_code, result.output
    assert ("is made, but no controller replied within 1 s" in result.stderr) == bool(exit_code)
