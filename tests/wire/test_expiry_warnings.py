"""Servers and clients warn of their TLS files when a quarter of the lifetime is left, at most 30 days ahead."""

import asyncio
import gc
import re
import ssl
import time
import weakref
from random import Random

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from shardkv.wire.security import client_expiry
from shardkv.wire.security.client_contexts import ClientContexts
from shardkv.wire.security.validity import validities_in
from tests.helpers.runners import on_a_real_loop
from tests.helpers.waiting import eventually
from tests.wire.own_ca import new_ca, new_leaf, new_user, revocation_list, write_files
from tests.wire.tls_process import ROOT, Process

DAY = 86_400
# Each case has a lifetime and what is left of it, in days, and whether that causes a warning.
CASES = [
    (1 / 24, 1 / 72, False),
    (1 / 24, 1 / 100, True),
    (30, 30, False),
    (30, 7.6, False),
    (30, 7.4, True),
    (90, 29, False),
    (365, 30.1, False),
    (365, 29.9, True),
    (1, -1, True),
]


def dates(lifetime, left):
    return {"begins": left - lifetime, "days": left}


@pytest.mark.costly
@pytest.mark.parametrize(("lifetime", "left", "warns"), CASES)
def test_the_log_the_status_and_the_metric_of_a_server_agree(tmp_path, caplog, lifetime, left, warns):
    process = Process(tmp_path, [new_leaf(ROOT, **dates(lifetime, left))])
    assert bool(process.problems()) == warns
    assert ("the TLS certificate or its CA" in caplog.text) == warns
    assert (process.metric("certificate_warning_time_seconds") <= time.time()) == warns


@pytest.mark.parametrize(
    ("own", "shown"),
    [
        (dates(1, 0.5), "expires in 20 days, on .*renew the CA 'CN=issuing'"),
        (dates(1, 0.125), "expires in 3 hours, on .*renew it by"),
        (dates(1, -1), "has EXPIRED on .*renew it by"),
    ],
)
def test_a_short_lived_certificate_does_not_hide_the_end_of_its_ca(tmp_path, own, shown):
    issuing = new_ca("issuing", ROOT, **dates(365, 20))
    process = Process(tmp_path, [new_leaf(issuing, **own), issuing])
    (problem,) = process.problems()
    assert re.search(shown, problem)
    assert process.metric("certificate_warning_time_seconds") < time.time()


@pytest.mark.parametrize(
    ("lifetime", "left", "warns"), [(1, 0.3, False), (1, 0.2, True), (30, 7.6, False), (30, 7.4, True)]
)
def test_a_revocation_list_is_warned_of_in_its_last_quarter(tmp_path, lifetime, left, warns):
    process = Process(tmp_path, crl=revocation_list(ROOT, **dates(lifetime, left)))
    assert ["revocation list that expires" in each for each in process.problems()] == [True] * warns
    assert (process.metric("certificate_warning_time_seconds") <= time.time()) == warns


# ---- Clients


def client_of(directory, *chain):
    return ClientContexts(write_files(directory, chain, [ROOT]))


@pytest.mark.parametrize(("lifetime", "left", "warns"), CASES)
@on_a_real_loop
async def test_the_clients_of_a_process_warn_once(tmp_path, caplog, lifetime, left, warns):
    user = new_user(ROOT, "app", **dates(lifetime, left))
    for _ in range(2):
        await client_of(tmp_path, user).refresh()
    assert caplog.text.count(f"the TLS certificate {tmp_path / 'node.pem'} or its CA") == warns
    assert ("has EXPIRED" in caplog.text) == (left < 0)


@on_a_real_loop
async def test_a_client_warns_of_its_intermediate_ca(tmp_path, caplog):
    issuing = new_ca("issuing", ROOT, **dates(365, 20))
    await client_of(tmp_path, new_user(issuing, "app", **dates(1, 1)), issuing).refresh()
    assert "expires in 20 days" in caplog.text


@pytest.mark.parametrize("is_renewed", [False, True])
@on_a_real_loop
async def test_a_client_that_dials_no_more_warns_unless_its_file_is_renewed(
    tmp_path, caplog, monkeypatch, is_renewed
):
    monkeypatch.setattr(client_expiry, "MAX_TIMER_SECONDS", 0.01)
    client = client_of(tmp_path, new_user(ROOT, "app", **dates(4, 2)))
    await client.refresh()
    first = client()
    if is_renewed:
        write_files(tmp_path, [new_user(ROOT, "app", **dates(8, 7))], [ROOT])
    later = time.time() + 1.5 * DAY
    monkeypatch.setattr(time, "time", lambda: later)
    await eventually(lambda: client() is not first or "expires in 12 hours" in caplog.text)
    await client.refresh()
    assert ("expires" in caplog.text) != is_renewed


@on_a_real_loop
async def test_the_timer_is_set_once_and_does_not_keep_a_client_alive(tmp_path, monkeypatch):
    client = client_of(tmp_path, new_user(ROOT, "app", **dates(4, 1 + 40 / DAY)))
    loop = asyncio.get_running_loop()
    timers, call_later = [], loop.call_later

    def record(seconds, *call, **options):
        if seconds > 1:
            timers.append((seconds, *call))
        return call_later(seconds, *call, **options)

    monkeypatch.setattr(loop, "call_later", record)
    await client.refresh()
    await client.refresh()
    ((seconds, on_timer, *arguments),) = timers
    assert seconds <= 40
    reference = weakref.ref(client)
    del client

    def is_collected():
        gc.collect()
        return reference() is None

    await eventually(is_collected)  # The thread that has checked the files may not have ended yet.
    on_timer(*arguments)
    assert len(timers) == 1


# ---- The parser of dates


def test_the_parser_agrees_with_cryptography():
    rng = Random(1)
    # The years up to 2049 have two digits, and the later ones four.
    chain = [
        new_leaf(ROOT, "n" * rng.randrange(1, 64), begins=-rng.uniform(0, 20_000), days=rng.uniform(1, 20_000))
        for _ in range(30)
    ]
    certificates = [each.certificate for each in chain]
    assert validities_in(b"text\r\n".join(each.pem.replace(b"\n", b"\r\n") for each in chain)) == [
        (each.not_valid_before_utc.timestamp(), each.not_valid_after_utc.timestamp()) for each in certificates
    ]


def test_the_parser_skips_corrupt_certificates():
    rng = Random(2)
    intact = new_leaf(ROOT).certificate.public_bytes(Encoding.DER)
    for _ in range(500):
        corrupt = bytearray(intact[: rng.randrange(1, 2 * len(intact))])
        corrupt[rng.randrange(min(len(corrupt), 120))] = rng.randrange(256)
        found = validities_in(ssl.DER_cert_to_PEM_cert(bytes(corrupt)).encode() + ROOT.pem)
        assert len(found) in (1, 2) and found[-1:] == validities_in(ROOT.pem)
