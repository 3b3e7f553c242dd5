"""Fixtures for the in-process tests: an application whose cluster is one state machine behind a fake dialer."""

import dataclasses
from itertools import count

import pytest

from shardkv.client._sync import driver
from shardkv.state import commands
from shardkv.wire.kv.features import LEVEL
from shardkv_addons.celery import broadcasts, outages, outbox, publications, queues
from shardkv_addons.celery.options import TUNING
from tests.addons.celery.application import make_app
from tests.client.one_group import OneGroup

_numbers = count()


@pytest.fixture
def group(monkeypatch):
    group = OneGroup()
    group._log(commands.raise_level(LEVEL))  # Claims need versions.
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    for module in (broadcasts, outages, outbox, publications, queues):
        monkeypatch.setattr(module, "TUNING", dataclasses.replace(TUNING, retry_seconds=0.01))
    return group


@pytest.fixture
def url(group):
    """Clerks are shared by URL, so each test has its own. The fake dialer resolves no name."""
    return f"shardkv://test-{next(_numbers)}:1"


@pytest.fixture
def app(url, tmp_path):
    options = {"claim_ttl": 2, "max_attempts": 2, "revocation_ttl": 100}
    with make_app(url, tmp_path / "journal", broker_transport_options=options) as app:
        clerk = app.connection().transport.store.clerk
        yield app
    clerk.close()


@pytest.fixture
def clerk(app):
    return app.connection().transport.store.clerk


@pytest.fixture
def connection(app):
    with app.connection() as connection:
        yield connection


@pytest.fixture
def fail(monkeypatch):
    """`fail(owner, name, error, times)` makes a method raise, and returns a list of the failures.

    The first `after` calls succeed.
    """

    def make_fail(owner, name, error, times=1, after=0):
        original, failures, calls = getattr(owner, name), [], count()

        def method(*arguments, **options):
            if next(calls) >= after and len(failures) < times:
                failures.append(error)
                raise error
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, method)
        return failures

    return make_fail
