"""URLs and options: what they select, which ones are errors, and that no token is shown."""

import importlib
import pickle
import subprocess
import sys

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured

import shardkv
from shardkv import ShardClerk, Unavailable
from shardkv.celery import Backend
from shardkv_addons.celery.masking import without_token
from shardkv_addons.celery.options import BrokerOptions, broker_options
from shardkv_addons.celery.store import open_store
from tests.addons.celery.application import make_app

pytestmark = pytest.mark.versions

TOKEN = "s3cret-t0ken"


def test_two_settings_select_the_broker_and_the_backend_which_share_a_clerk(app, url):
    assert isinstance(app.backend, Backend)
    assert app.connection().transport.store.clerk is open_store(f"{url}?prefix=other/", "broker_url").clerk
    assert app.connection().transport.driver_version() == shardkv.__version__


@pytest.mark.processes
def test_the_url_alone_selects_the_broker_and_other_brokers_do_not_load_it():
    program = f"""
import sys
from celery import Celery
Celery(broker="memory://").send_task("add")
print(sorted(name for name in sys.modules if name.startswith(("shardkv.", "shardkv_ops.", "shardkv_addons."))))
print(Celery(broker="shardkv://app:{TOKEN}@127.0.0.1:1,127.0.0.1:2").connection().as_uri())
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.splitlines() == ["['shardkv.kombu_plugin']", "shardkv://app:**@127.0.0.1:1,127.0.0.1:2"]


def test_all_keys_lie_below_the_prefix_of_the_url(app, url, clerk, tmp_path):
    with make_app(f"{url}?prefix=my%20shop/", tmp_path / "journal") as other:
        other.tasks["add"].delay(1, 2).revoke()
        other.backend.mark_as_done("id", 1)
    folders = {b"/".join(key.split(b"/")[:2]).decode() for key in clerk.scan(keys_only=True)}
    assert folders == {f"my shop/{name}" for name in ("bindings", "broadcasts", "queues", "results", "revoked")}


def test_the_other_options_of_the_url_reach_the_clerk(url):
    store = open_store(f"{url},other:2?timeout=3&prefix=a/", "broker_url")
    assert (store.prefix, store.clerk.timeout) == ("a/", 3)
    store.clerk.close()


def test_a_url_without_hosts_uses_the_environment(group, monkeypatch):
    monkeypatch.setenv("SHARDKV_CONTROLLERS", "from-environment:1")
    store = open_store("shardkv://?prefix=a/", "broker_url")
    assert "from-environment:1" in repr(store.clerk) and store.prefix == "a/"
    store.clerk.close()
    with pytest.raises(ImproperlyConfigured, match="no addresses"):
        open_store("shardkv://?timeout=3", "broker_url")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"broker_url": f"redis://:{TOKEN}@h:1"}, "broker_url must be a URL such as shardkv://"),
        ({"broker_url": f"shardkv://app:{TOKEN}@h"}, "broker_url is invalid: .* not host:port"),
        ({"broker_url": f"shardkv://h:1?token={TOKEN}"}, "no option 'token'"),
        ({"broker_url": "shardkv://h:1?prefix="}, "prefix in broker_url must appear once, and not be empty"),
        ({"broker_url": "shardkv://h:1?prefix=a&prefix=b"}, "must appear once"),
        ({"broker_url": "shardkv://h:1;shardkv://h:2"}, "takes one URL"),
        ({"broker_use_ssl": {"ca_certs": "ca.pem"}}, "add tls_cert"),
        ({"broker_user": "app"}, "add user and token_file"),
        ({"broker_password": TOKEN}, "add user and token_file"),
        ({"broker_transport_options": {"visibility_timeout": 1}}, "'visibility_timeout' .*: remove it"),
        ({"broker_transport_options": {"prefix": "a/"}}, r"add \?prefix="),
        (
            {"broker_transport_options": {"claimttl": 5}},
            "'claimttl' .*: its options are claim_ttl, max_attempts",
        ),
        ({"result_backend": f"shardkv://{TOKEN}@h:1"}, "result_backend is invalid: the user has no token"),
        ({"result_backend": "shardkv"}, "result_backend must be a URL"),
        ({"broker_url": "shardkv://h:1/0"}, "broker_url ends with a database number"),
        ({"broker_url": "shardkv://h:1?prefx=a/"}, "also has the option prefix"),
        ({"broker_transport_options": {"visibility_timeout": 1, "sep": ":"}}, "does not have 'sep' either"),
        ({"result_backend_transport_options": {"global_keyprefix": "a"}}, r"add \?prefix="),
    ],
)
def test_a_bad_setting_is_an_error_that_names_the_cause(app, settings, message):
    app.conf.update(settings)
    with pytest.raises(ImproperlyConfigured, match=message) as raised:
        _ = app.connection().transport, app.backend
    assert TOKEN not in str(raised.value)


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [
        ("claim_ttl", [2, 3600, 2.5], [1.9, 3601, "15", None, float("nan")]),
        ("max_attempts", [1, 1_000_000], [0, 1_000_001, 2.0, True]),
        ("revocation_ttl", [1, 365 * 86_400], [0.9, 365 * 86_400 + 1]),
        ("event_exchange", ["events"], ["", 1]),
    ],
)
def test_each_transport_option_accepts_only_values_in_its_range(name, valid, invalid):
    for value in valid:
        assert getattr(broker_options({name: value}), name) == value
    for value in invalid:
        with pytest.raises(ImproperlyConfigured, match=f"{name} in broker_transport_options must be"):
            broker_options({name: value})


def test_the_options_of_kombu_itself_are_accepted():
    assert broker_options({"max_retries": 3, "interval_start": 0}) == BrokerOptions()


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("shardkv://a:1,b:2", "shardkv://a:1,b:2"),
        (f"shardkv://app:{TOKEN}@a:1,b:2?prefix=x@y", "shardkv://app:**@a:1,b:2?prefix=x@y"),
        (f"shardkv://app:{TOKEN}@{TOKEN}@a:1", "shardkv://app:**@a:1"),
        (f"shardkv://{TOKEN}@a:1", "shardkv://**@a:1"),
    ],
)
def test_a_token_is_masked(given, shown):
    assert without_token(given) == shown


def test_the_broker_and_the_backend_show_their_token_only_on_request(url, tmp_path):
    url = url.replace("//", f"//app:{TOKEN}@")
    with make_app(url, tmp_path / "journal") as app:
        connection = app.connection()
        assert TOKEN not in f"{connection!r} {app.backend.as_uri()} {app.conf.humanize()}"
        assert connection.as_uri(include_password=True) == app.backend.as_uri(include_password=True) == url
        connection.transport.store.clerk.close()


def test_settings_with_a_namespace_show_no_token():
    url = f"shardkv://app:{TOKEN}@h:1"
    with Celery(set_as_current=False) as app:
        names = ["BROKER_URL", "BROKER_READ_URL", "BROKER_WRITE_URL", "RESULT_BACKEND"]
        app.config_from_object({f"CELERY_{name}": url for name in names}, namespace="CELERY")
        assert app.conf.broker_url == url
        assert "CELERY_BROKER_URL" in app.conf.humanize() and TOKEN not in app.conf.humanize()


def test_a_backend_can_be_pickled(app, url):
    assert pickle.loads(pickle.dumps(app.backend)).url == url


def test_connecting_checks_the_cluster_and_kombu_may_retry_that(app, fail):
    fail(ShardClerk, "get", Unavailable("down"), times=2)
    errors = []
    with app.connection() as connection:
        connection.ensure_connection(lambda error, _: errors.append(error), interval_start=0, interval_step=0)
    assert len(errors) == 2


def test_without_celery_the_import_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "celery.signals", None)
    monkeypatch.delitem(sys.modules, "shardkv.celery")
    with pytest.raises(
        ModuleNotFoundError, match=r"shardkv.celery needs the package celery.*: run .*\[celery\]"
    ):
        importlib.import_module("shardkv.celery")
