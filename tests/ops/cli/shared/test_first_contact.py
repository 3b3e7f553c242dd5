"""A rejected certificate ends a command within seconds, but nothing that only resembles one does."""

import asyncio
import json
from dataclasses import replace
from itertools import cycle
from random import Random

import pytest
from click.testing import CliRunner

from shardkv.shardctrler.client import AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import CertificateRejected, Code, HandshakeFailed, Unreachable, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared.first_contact import fail_on_rejected_certificate
from shardkv_ops.process.certificates import Authority
from tests.sim.loop import run
from tests.wire.certificates import certified, expire, flags

OURS = CertificateRejected("closed", was_sent=False)
THEIRS = HandshakeFailed("certificate verify failed: self-signed certificate", was_sent=False)
DOWN, SHED = Unreachable("refused", was_sent=False), HandshakeFailed("reset", was_sent=False)
NO_LEADER = reject(Code.NOT_LEADER, "")


class Controllers(Dialer):
    """A dialer at which each controller repeats a list of outcomes."""

    def __init__(self, outcomes):
        self.outcomes = {f"c{number}:1": cycle(each) for number, each in enumerate(outcomes)}

    async def call(self, address, *_):
        outcome = next(self.outcomes[address])
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def close(self): ...


@pytest.fixture
def tls(tmp_path):
    return certified(Authority(tmp_path), "ann")


async def failure_of(outcomes, tls, **options):
    dialer, clock = Controllers(outcomes), asyncio.get_running_loop().time
    controller, began = ControllerClient(list(dialer.outcomes), dialer, Random(1)), clock()
    fail_on_rejected_certificate(controller, tls, **options)
    with pytest.raises((AccessDenied, ControllerUnavailable)) as failed:
        await controller.query(None, 10)
    return str(failed.value), clock() - began


@pytest.mark.parametrize(
    ("outcomes", "cause"),
    [
        ([[OURS]], "reject our certificate"),
        ([[OURS]] * 7, "reject our certificate"),
        ([[OURS], [OURS], [DOWN]], "reject our certificate"),
        ([[THEIRS]] * 3, "the servers' certificates fail"),
    ],
)
def test_lasting_rejections_end_the_call(outcomes, cause, tls):
    text, seconds = run(failure_of(outcomes, tls))
    assert cause in text and 2 <= seconds <= 3


@pytest.mark.parametrize(
    "outcomes",
    [
        pytest.param([[OURS], [DOWN]], id="no majority"),
        pytest.param([[OURS, DOWN]], id="restarts"),
        pytest.param([[OURS], [OURS], [SHED]], id="overload"),
        pytest.param([[OURS], [OURS], [NO_LEADER]], id="one accepts it"),
        pytest.param([[NO_LEADER, *[OURS] * 99]], id="after a reply"),
    ],
)
def test_other_failures_get_the_whole_timeout(outcomes, tls):
    assert run(failure_of(outcomes, tls))[1] == pytest.approx(10, abs=0.1)


@pytest.mark.parametrize("rejection", [THEIRS, OURS])
def test_a_given_timeout_lets_the_servers_reload_their_files(rejection, tls):
    assert run(failure_of([[rejection]], tls, waits_for_renewal=True))[1] == pytest.approx(10, abs=0.1)


def test_a_given_timeout_covers_a_new_ca_that_our_own_ca_file_lacks(tls, tmp_path):
    """The servers still have certificates of the old CA, so that is all that this client must trust."""
    (tmp_path / "new").mkdir()
    renewed = replace(certified(Authority(tmp_path / "new"), "ann"), ca=tls.ca)
    assert run(failure_of([[OURS]], renewed, waits_for_renewal=True))[1] == pytest.approx(10, abs=0.1)


def test_an_expired_certificate_ends_the_call_in_spite_of_a_given_timeout(tls):
    expire(tls.cert, tls.ca.parent)
    text, seconds = run(failure_of([[OURS]], tls, waits_for_renewal=True))
    assert "expired" in text and seconds <= 3


@pytest.mark.parametrize(
    ("command", "kind"),
    [
        ("get k", "Unavailable"),
        ("history k --since 1m", "Unavailable"),
        ("admin query", "ControllerUnavailable"),
        ("status", "Unreachable"),
    ],
)
def test_a_command_names_the_defect_with_the_status_and_kind_of_a_timeout(command, kind, tls, monkeypatch):
    expire(tls.cert, tls.ca.parent)
    monkeypatch.setattr("shardkv_ops.cli.shared.first_contact.REJECTION_SECONDS", 0.0)
    for module in ("shardkv_ops.cli.shared.session", "shardkv.client._sync.driver"):
        monkeypatch.setattr(f"{module}.TcpDialer", lambda **_: Controllers([[OURS]]))
    options = ["--controllers", "c0:1", "--timeout", "1h", "-o", "json", *flags(tls)]
    result = CliRunner().invoke(main, [*command.split(), *options])
    error = json.loads(result.stdout)["error"]
    assert (result.exit_code, error["kind"]) == (3, kind)
    assert "expired" in error["message"].splitlines()[0]
