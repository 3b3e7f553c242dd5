"""The modules from which programs of earlier releases imported public types still provide them."""

import importlib
import pickle
from functools import reduce
from unittest import mock

import pytest

import shardkv
from shardkv.client._former_paths import MOVED
from shardkv.frames import Limits
from tests.check.sources import ROOT, sources

FORMER_PATHS = {
    "client._async.clerk": "AsyncShardClerk",
    "client._async.keys": "AsyncBatch",
    "client._async.namespaces": "AsyncNamespace AsyncNamespaceAtomic",
    "client._async.queues": "AsyncQueue",
    "client._async.snapshots": "AsyncSnapshot",
    "client._async.transactions": "AsyncAtomic AsyncTransaction",
    "client._async.undo": "AsyncUndo",
    "client._sync.clerk": "ShardClerk",
    "client._sync.transactions": "Atomic Transaction",
    "client.coordination.locks": "AsyncLock Holder Lock",
    "client.coordination.mirror": "AsyncMirror Mirror",
    "client.coordination.watch_iterators": "AsyncWatch Watch",
    "client.blocking": "Batch ShardClerk",
    "client.blocking_transactions": "Atomic Transaction",
    "client.clerk": "AsyncBatch AsyncShardClerk",
    "client.entries": "Entry",
    "client.errors": "Claim Overloaded ShardKVError",
    "client.locks": "AsyncLock Holder Lock",
    "client.mirror": "Mirror",
    "client.transactions": "AsyncAtomic AsyncTransaction",
    "client.watching": "Change Event Reset Watch",
    "wire.auth": "Login Operator",
    "wire.frames": "Limits",
    "wire.tls": "BadCertificate Tls",
}


@pytest.mark.parametrize("path", FORMER_PATHS)
def test_a_former_import_path_gives_the_same_types(path):
    module = importlib.import_module(f"shardkv.{path}")
    current = {name: getattr(shardkv, name) for name in shardkv.__all__} | {"Limits": Limits}
    for name in FORMER_PATHS[path].split():
        assert getattr(module, name) is current.get(name, getattr(module, name))


@pytest.mark.parametrize("root", ["shardkv.client", "client"])
@pytest.mark.parametrize(("former", "present"), MOVED.items())
def test_a_moved_module_is_the_same_object_under_its_former_path(root, former, present):
    module = importlib.import_module(f"shardkv.client.{present}")
    assert importlib.import_module(f"{root}.{former}") is module
    assert reduce(getattr, former.split("."), importlib.import_module(root)) is module
    with mock.patch(f"{root}.{former}.annotations") as patched:
        assert module.annotations is patched


def test_a_pickle_finds_its_class_under_the_former_path():
    assert pickle.loads(b"cshardkv.client.coordination.locks\nHolder\n.") is shardkv.Holder


def test_a_pickle_names_no_module_that_earlier_releases_lack():
    clerk = shardkv.AsyncShardClerk(["c:1"])
    namespace = clerk.namespace("a/")
    views = [namespace, namespace.atomic(), clerk.queue("q"), clerk.batch()]
    pickled = pickle.dumps(views)
    for new_module in ("keys", "namespace_api", "queues.api"):
        assert f"shardkv.client.{new_module}".encode() not in pickled
    assert [type(view) for view in pickle.loads(pickled)] == [type(view) for view in views]


@pytest.mark.parametrize(("former", "present"), MOVED.items())
def test_a_moved_module_has_a_stub_for_type_checkers(former, present):
    stub = ROOT / "client" / f"{former.replace('.', '/')}.pyi"
    assert f"from shardkv.client.{present} import *" in stub.read_text()


@pytest.mark.costly
def test_the_source_imports_no_former_path():
    former = {f"client.{path}" for path in MOVED}
    assert not [each.name for each in sources() if any(found.module in former for found in each.imports)]
