"""A broker and a result backend for Celery, built on the clerk's public API. docs/celery.md is their manual.

    broker_url = result_backend = "shardkv://host:7400"

`transport.py` and `channel.py` implement kombu's interfaces, `backend.py` implements Celery's, and `worker.py`
adds a step to workers. `store.py` lists the keys that they write. `internals.py` has all uses of Celery's
and kombu's internals.
"""

from __future__ import annotations

try:
    from celery.signals import worker_init, worker_ready
    from kombu.transport import TRANSPORT_ALIASES
except ModuleNotFoundError as error:
    from shardkv.wire.util.extras import install_advice

    message = f"shardkv.celery needs the package {error.name}: {install_advice('celery')}"
    raise ModuleNotFoundError(message, name=error.name) from None

from shardkv.celery.backend import Backend
from shardkv.celery.errors import TaskBuried, TooLarge
from shardkv.celery.masking import hide_namespaced_urls
from shardkv.celery.transport import Transport
from shardkv.celery.worker import check_step, prepare_worker

__all__ = ["Backend", "TaskBuried", "TooLarge", "Transport"]

# `shardkv/kombu_plugin.py` has done this already, unless the program is bundled without its entry points.
TRANSPORT_ALIASES.setdefault("shardkv", "shardkv.celery:Transport")
# A worker loads its transport, and so this package, just before it sends this signal.
worker_init.connect(prepare_worker)
worker_ready.connect(check_step)
hide_namespaced_urls()
