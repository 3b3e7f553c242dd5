"""The former paths of modules that have moved, for programs and pickles of earlier releases.

Each former path is a second name for the present module, so patching either one patches both. Type checkers
read only files, so each former path also has a stub, such as `client/coordination/locks.pyi`.
"""

import sys

# This maps each former path to the present one. Both are relative to `shardkv.client`.
MOVED = {
    "_async.clerk": "clerk",
    "_async.keys": "keys",
    "_async.namespaces": "namespace_api",
    "_async.queues": "queues.api",
    "_async.snapshots": "snapshots.api",
    "_async.transactions": "transactions",
    "_async.undo": "undo.api",
    "_sync.clerk": "blocking",
    "_sync.transactions": "blocking_transactions",
    "coordination.locks": "locks",
    "coordination.mirror": "mirror",
    "coordination.watch_iterators": "watching",
}

# A pickle names the module of each class. These classes can be pickled, but earlier releases lack their present
# modules. So they keep the former path as their `__module__`, under which both sides can find them.
PICKLED_UNDER_FORMER_PATH = {
    "_async.keys": ["AsyncBatch"],
    "_async.namespaces": ["AsyncNamespace", "AsyncNamespaceAtomic"],
    "_async.queues": ["AsyncQueue"],
}


def register_former_paths() -> None:
    """Make each former path importable. The present modules must have been imported."""
    for former, present in MOVED.items():
        module = sys.modules[f"shardkv.client.{present}"]
        sys.modules[f"shardkv.client.{former}"] = module
        # An import makes a module an attribute of its package only if it loads the module.
        package, _, name = former.rpartition(".")
        setattr(sys.modules[f"shardkv.client.{package}"], name, module)
        for class_name in PICKLED_UNDER_FORMER_PATH.get(former, ()):
            getattr(module, class_name).__module__ = f"shardkv.client.{former}"
