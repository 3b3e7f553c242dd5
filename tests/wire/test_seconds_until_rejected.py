"""A process knows for how much longer clients can connect to it."""

import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tests.wire.own_ca import new_leaf, revocation_list
from tests.wire.tls_process import ROOT, Process, under

DAY = 86_400


def days_left(process):
    process.problems()
    return process.files.seconds_until_rejected() / DAY


@pytest.mark.costly
@pytest.mark.parametrize(
    ("chain", "crl_days", "days"),
    [
        ([new_leaf(ROOT, days=9)], None, 9),
        ([new_leaf(ROOT, days=9)], 20, 9),
        ([new_leaf(ROOT, days=9)], 2, 2),
        (under(days=3), None, 3),
        (under(begins=-9, days=-2), None, -2),
        ([new_leaf(ROOT, begins=-9, days=-1)], None, -1),
        ([new_leaf(ROOT, begins=1)], None, 0),
        (under(begins=1), None, 0),
        ([new_leaf(ROOT, hosts=["elsewhere"])], None, 0),
        ([new_leaf(ROOT, days=9, key=ec.generate_private_key(ec.SECP521R1()))], None, 9),  # Only gRPC objects.
    ],
)
def test_the_first_part_of_the_files_that_is_invalid_counts(tmp_path, chain, crl_days, days):
    process = Process(tmp_path, chain, crl=crl_days and revocation_list(ROOT, days=crl_days))
    assert days_left(process) == pytest.approx(days, abs=0.1)


@pytest.mark.parametrize("dates", [{"begins": -9, "days": -1}, {"begins": 1}])
def test_a_renewal_lets_clients_connect_again(tmp_path, dates):
    process = Process(tmp_path, [new_leaf(ROOT, **dates)])
    assert days_left(process) <= 0
    assert not process.renew([new_leaf(ROOT, days=5)])
    assert days_left(process) == pytest.approx(5, abs=0.1)


def test_a_clock_that_is_set_back_makes_the_certificate_invalid(tmp_path, monkeypatch):
    process = Process(tmp_path)
    assert days_left(process) > 0
    earlier = time.time() - 2 * DAY
    monkeypatch.setattr(time, "time", lambda: earlier)
    assert process.files.seconds_until_rejected() == 0
